package console

import (
	"net/http"

	"github.com/holdfastdb/holdfast/rpc/console/cluster"
	"github.com/holdfastdb/holdfast/rpc/console/diagnostics"
	"github.com/holdfastdb/holdfast/rpc/console/links"
	"github.com/holdfastdb/holdfast/rpc/console/page"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Sections lists the sections in the order of the navigation.
func Sections() []page.Section {
	return []page.Section{
		cluster.Overview(),
		cluster.Section(),
		links.Section(),
		diagnostics.Section(),
	}
}

// headerLogin identifies viewers as REST does.
type headerLogin struct{ env serve.ConsoleEnv }

func newLogin(env serve.ConsoleEnv) page.Login { return headerLogin{env} }

func (l headerLogin) Identify(_ http.ResponseWriter, r *http.Request) (*http.Request, error) {
	return l.env.IdentifyRequest(r)
}

func (headerLogin) StepUp(*page.Request) string { return "" }
