package clients

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"strconv"
	"testing"

	flagd "github.com/open-feature/go-sdk-contrib/providers/flagd/pkg"
	"github.com/open-feature/go-sdk-contrib/providers/ofrep"
	"github.com/open-feature/go-sdk/openfeature"

	"github.com/holdfastdb/holdfast/internal/testenv"
	_ "github.com/holdfastdb/holdfast/rpc/types/flags/flagd" // a program must be able to link both the server and the provider
)

const selector = "flagSetId=shop/prod"

// evalResult is the result of a flag evaluation: a value in JSON and an OpenFeature error code.
type evalResult struct{ Value, Code string }

// client is an OpenFeature SDK with a provider. fallback is the application's default value, and its Go type selects the flag type.
type client struct {
	name     string
	evaluate func(flag, user string, fallback any) evalResult
}

func portOf(addr string) uint16 { return netip.MustParseAddrPort(addr).Port() }

func goClients(t *testing.T, at *node) []client {
	clients := []client{goClient(t, "ofrep", at, ofrep.NewProvider("http://"+at.HTTP, ofrep.WithHeader("Flagd-Selector", selector)))}
	for mode, resolver := range map[string]flagd.ProviderOption{"rpc": flagd.WithRPCResolver(), "in-process": flagd.WithInProcessResolver()} {
		provider, err := flagd.NewProvider(resolver, flagd.WithHost("127.0.0.1"), flagd.WithPort(portOf(at.GRPC)), flagd.WithSelector(selector),
			flagd.WithDeadline(30_000)) // the machine may be busy
		if err != nil {
			t.Fatal(err)
		}
		clients = append(clients, goClient(t, mode, at, provider))
	}
	return clients
}

func goClient(t *testing.T, mode string, at *node, provider openfeature.FeatureProvider) client {
	domain := mode + " " + at.GRPC
	if err := openfeature.SetNamedProviderAndWait(domain, provider); err != nil {
		t.Fatalf("Go %s: %v", mode, err)
	}
	t.Cleanup(openfeature.Shutdown)

	c := openfeature.NewClient(domain)
	return client{"Go " + mode, func(flag, user string, fallback any) evalResult {
		ctx := t.Context()
		evalCtx := openfeature.NewEvaluationContext(user, nil)
		switch fallback := fallback.(type) {
		case bool:
			return evalResultOf(c.BooleanValueDetails(ctx, flag, fallback, evalCtx))
		case string:
			return evalResultOf(c.StringValueDetails(ctx, flag, fallback, evalCtx))
		case int:
			return evalResultOf(c.IntValueDetails(ctx, flag, int64(fallback), evalCtx))
		case float64:
			return evalResultOf(c.FloatValueDetails(ctx, flag, fallback, evalCtx))
		}
		return evalResultOf(c.ObjectValueDetails(ctx, flag, fallback, evalCtx))
	}}
}

func evalResultOf[T any](details openfeature.GenericEvaluationDetails[T], err error) evalResult {
	if err != nil && details.ErrorCode == "" {
		return evalResult{Code: err.Error()}
	}
	text, _ := json.Marshal(details.Value)
	return evalResult{string(text), string(details.ErrorCode)}
}

// installNodeProviders installs the npm packages in testdata/package-lock.json, and returns their directory. Without Node.js, it returns "".
func installNodeProviders(t *testing.T) (dir string) {
	into := t.TempDir()
	t.Run("install the providers for Node.js", func(t *testing.T) {
		testenv.RequireBinary(t, "npm")
		if err := os.CopyFS(into, os.DirFS("testdata")); err != nil {
			t.Fatal(err)
		}
		run(t, into, "npm", "ci", "--prefer-offline", "--no-audit", "--no-fund")
		dir = into
	})
	return dir
}

// nodeClients starts the Node.js providers, connected to the given Holdfast node. It returns nil if they are not installed.
func nodeClients(t *testing.T, dir string, at *node) (clients []client) {
	if dir == "" {
		return nil
	}

	cmd := exec.CommandContext(t.Context(), "node", "clients.mjs", "http://"+at.HTTP, strconv.Itoa(int(portOf(at.GRPC))), selector)
	cmd.Dir, cmd.Stderr = dir, t.Output()
	in, err := cmd.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}

	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}

	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() { _ = cmd.Wait() }) // canceling the context has killed the process
	requests := json.NewEncoder(in)
	responses := json.NewDecoder(out)
	for _, mode := range []string{"ofrep", "rpc", "in-process"} {
		clients = append(clients, client{"Node " + mode, func(flag, user string, fallback any) (a evalResult) {
			err := requests.Encode(map[string]any{"mode": mode, "flag": flag, "user": user, "fallback": fallback})
			if err == nil {
				err = responses.Decode(&a)
			}
			if err != nil {
				a.Code = fmt.Sprintf("no answer from Node.js: %v", err)
			}
			return a
		}})
	}

	return clients
}
