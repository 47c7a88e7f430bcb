package console_test

import (
	"slices"
	"testing"

	"github.com/holdfastdb/holdfast/console"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

func TestEveryDataTypeHasSection(t *testing.T) {
	administration := []access.Area{access.Everything, access.Keys, access.Audit}
	for _, typ := range all.Types {
		covers := func(s page.Section) bool { return s.Area == typ.Area && len(s.Views) > 0 }
		if !slices.Contains(administration, typ.Area) && !slices.ContainsFunc(console.Sections(), covers) {
			t.Errorf("%s has no section: add one to sections.go", typ.Area)
		}
	}
}
