"""Checks values against the worker's OpenAPI document. Takes the document, and JSON pairs of a schema and a value.

Prints the first error of each, or null. A field that the schema does not name is an error.
"""

import json
import sys
from pathlib import Path

import jsonschema_rs
import yaml

components = yaml.safe_load(Path(sys.argv[1]).read_text())["components"]


def first_error(name, value):
    schema = {"$ref": f"#/components/schemas/{name}", "unevaluatedProperties": False, "components": components}
    errors = jsonschema_rs.Draft202012Validator(schema, validate_formats=True).iter_errors(value)

    return next((error.message for error in errors), None)


print(json.dumps([first_error(name, value) for name, value in json.loads(sys.argv[2])]))
