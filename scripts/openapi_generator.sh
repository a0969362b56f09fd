#!/usr/bin/env bash
# Provides OpenAPI Generator for the tests of generated workers, with the libraries that its Spring and Go servers need,
# so that those tests build offline. Each version gets a folder in target/tools/openapi-generator.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# Those of tests/processes/workers/stateful/generated.rs. Each version pins the libraries of its own output.
VERSIONS=(7.27.0 7.25.0)
DEPENDENCY_PLUGIN=org.apache.maven.plugins:maven-dependency-plugin:3.11.0
STEP_LIMIT_SECONDS=600

document=$PWD/docs/reference/stateful-worker.yaml
tools=$PWD/target/tools/openapi-generator

limited() {
    if command -v timeout >/dev/null; then timeout "$STEP_LIMIT_SECONDS" "$@"; else "$@"; fi
}
maven() {
    MAVEN_OPTS="-XX:TieredStopAtLevel=1 ${MAVEN_OPTS:-}" limited mvn --batch-mode --quiet "$@"
}
generate() {
    java -XX:TieredStopAtLevel=1 -jar openapi-generator-cli.jar generate -i "$document" -g "$1" -o "$@"
}

# Selects the release of Spring, and thereby its libraries. For Spring Boot 4, 7.25.0 writes an invalid pom.xml.
spring_options() {
    if [ "$1" = 7.25.0 ]; then echo useSpringBoot4=false; else echo useSpringBoot4=true; fi
}

install_java() {
    { javac -version && mvn --version; } ||
        { apt-get update && apt-get install -y --no-install-recommends default-jdk-headless maven; }
}

# Leaves openapi-generator-cli.jar, spring/lib and go-server/go.sum in the current folder.
download() {
    maven "$DEPENDENCY_PLUGIN:copy" -Dartifact="org.openapitools:openapi-generator-cli:$1" \
        -Dmdep.stripVersion -DoutputDirectory="$PWD" &&
        generate spring -p "$(spring_options "$1")" &&
        maven --file spring "$DEPENDENCY_PLUGIN:copy-dependencies" \
            -DincludeScope=runtime -DoutputDirectory="$PWD/spring/lib" &&
        generate go-server &&
        GOTOOLCHAIN=local limited go -C go-server mod tidy
}

# A version's folder appears only when it is complete.
install_versions() {
    local version
    for version in "${VERSIONS[@]}"; do
        [ "$(cat "$tools/$version/options" 2>/dev/null)" != "$(spring_options "$version")" ] || continue

        rm -rf "$tools/partial" "${tools:?}/$version"
        mkdir "$tools/partial" && (cd "$tools/partial" && download "$version") || return
        spring_options "$version" >"$tools/partial/options"
        mv "$tools/partial" "$tools/$version" || return
    done
}

mkdir -p "$tools"
if ! { install_java && install_versions; } >"$tools/log" 2>&1; then
    tail -n 20 "$tools/log" >&2
    echo "scripts/openapi_generator.sh: cannot install OpenAPI Generator, so its tests will be skipped" >&2
    [ "${NO_SKIPS:-}" != 1 ]
fi
