// Package openapi holds the OpenAPI description of the REST API. Run "make proto" to regenerate it from the .proto files.
package openapi

import _ "embed" // required by the embed directive below

// Description is the OpenAPI 2.0 document in JSON, which nodes serve at /openapi.json.
//
//go:embed holdfast.swagger.json
var Description string
