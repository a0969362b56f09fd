#!/usr/bin/env bash
# Installs Kafka into target/tools/kafka, and compiles benches/table/kafka there: a peer of `make bench-workers`.
# Needs Maven 3.10 and Java 25.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

COPY_DEPENDENCIES=org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies
sources=benches/table/kafka

mkdir -p "${CARGO_TARGET_DIR:-target}/tools/kafka"
folder=$(cd "${CARGO_TARGET_DIR:-target}/tools/kafka" && pwd)

if ! cmp -s "$sources/pom.xml" "$folder/pom.xml"; then
    rm -rf "$folder/libs"
    mvn --quiet --batch-mode --file "$sources/pom.xml" "$COPY_DEPENDENCIES" -DoutputDirectory="$folder/libs"
    cp "$sources/pom.xml" "$folder/pom.xml"
fi

javac -Xlint:all -Werror --release 25 -proc:none -classpath "$folder/libs/*" -d "$folder/classes" "$sources"/*.java
