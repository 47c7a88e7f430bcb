// Package openapi holds the OpenAPI description of the REST API. make proto generates it from the .proto files.
package openapi

import _ "embed" // for the description

// Description is the OpenAPI 2.0 document in JSON, which nodes serve at /openapi.json.
//
//go:embed holdfast.swagger.json
var Description string
