// Reads {"document": …, "bodies": [{"schema": "#/…", "body": …}]}, and prints a line for each error in them.
"use strict";

const fs = require("node:fs");
const Ajv = require("ajv");
const addFormats = require("ajv-formats");
const { schemasWithoutId } = require("@asyncapi/specs");

const { document, bodies } = JSON.parse(fs.readFileSync(0, "utf8"));

function validator() {
  // The official schema has unknown keywords, and schemars has unknown formats.
  return addFormats(new Ajv({ strict: false, logger: false, allErrors: true, code: { optimize: false } }));
}

function report(what, validate, value) {
  if (!validate(value)) {
    validate.errors.forEach((error) => console.log(`${what}${error.instancePath} ${error.message}`));
  }
}

// The schema does not check that references have a target.
function checkReferences(value) {
  if (value === null || typeof value !== "object") return;
  if (typeof value.$ref === "string") {
    const path = value.$ref.split("/").slice(1).map(decodeURIComponent);
    if (path.reduce((parent, key) => parent?.[key], document) === undefined) {
      console.log(`${value.$ref} does not exist`);
    }
  }
  Object.values(value).forEach(checkReferences);
}

report("document", validator().compile(schemasWithoutId["3.0.0"]), document);
checkReferences(document);
const payloads = validator().addSchema(document, "document");
for (const { schema, body } of bodies) {
  report(schema, payloads.compile({ $ref: `document${schema}` }), body);
}
