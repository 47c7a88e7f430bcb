package store

import (
	"encoding/json"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/api/pb/options"
)

// auditableFields are the fields of a definition whose values cannot identify a user, so the audit log may show them.
var auditableFields = strings.Fields("$ref defaultVariant killed_variant offVariant split state var variant")

// auditSchema is the change.Schema of flags and segments. It decides which values the audit log redacts.
type auditSchema struct{}

// Mark implements change.Schema.
func (d auditSchema) Mark(path []string, value any) options.AuditMark {
	shown := len(path) > 0 && !d.HasDynamicKeys(path) && slices.Contains(auditableFields, path[len(path)-1])
	if number, ok := value.(json.Number); ok {
		f, _ := number.Float64()
		isVariant := len(path) == 2 && path[0] == "variants"
		shown = isVariant || (f >= 0 && f <= 100) // a number that is not a percentage may be a user ID
	}

	if shown {
		return options.AuditMark_SHOWN
	}
	return options.AuditMark_HIDDEN
}

// HasDynamicKeys implements change.Schema.
func (auditSchema) HasDynamicKeys(path []string) bool {
	inVariant := len(path) > 1 && path[0] == "variants"
	return inVariant || slices.Contains(path, "metadata")
}
