package holdfast_test

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
)

const module = "github.com/holdfastdb/holdfast/"

// layer says which packages of this module the packages of a folder may import, and why no others. A folder that ends
// with / stands for everything below it. One that ends with /* stands for the folder of each data type, and a * in may
// for the same data type. The longest matching folder applies.
type layer struct {
	folder string
	may    []string
	why    string
}

// typeService is what the service of any data type may import.
var typeService = []string{"fsm", "fsm/catalog", "rpc/access", "rpc/change", "rpc/serve", "rpc/codec", "rpc/holdfastpb", "rpc/jsonerror", "rpc/seal", "rpc/tenant", "storage/wire", "storage/plant"}

var layers = []layer{
	{"cmd/holdfast", []string{"rpc/console", "client/", "rpc/", "node/", "fsm/", "storage/crypt", "storage/raftlog", "cmd/"}, "the program wires everything together"},
	{"cmd/holdfast/", []string{"client", "rpc/holdfastpb", "rpc/exact", "rpc/seal/keyring", "cmd/holdfast/cli", "cmd/holdfast/keyfile"}, "the commands of data types must not depend on each other"},
	{"cmd/holdfast/cluster", []string{"client", "rpc/holdfastpb", "rpc/pb/monitor", "cmd/holdfast/cli"}, "the cluster is managed through the public API"},
	{"cmd/holdfast/keys", []string{"client", "rpc/pb/keys", "cmd/holdfast/cli"}, "keys are managed through the public API"},
	{"cmd/holdfast/audit", []string{"client", "client/audit", "client/approvals", "cmd/holdfast/cli"}, "it only uses the public SDK"},
	{"cmd/holdfast/limits", []string{"client", "rpc/holdfastpb", "rpc/limits/replay", "fsm", "fsm/limits", "cmd/holdfast/cli"}, "a replay runs the state machine of limits"},
	{"cmd/holdfast/links/", []string{"client", "client/links", "rpc/pb/links", "rpc/links/target", "cmd/holdfast/cli", "cmd/holdfast/links/"}, "an import compares targets as nodes do"},
	{"cmd/holdfast/flags/", []string{"client", "client/flags", "rpc/pb/flags", "rpc/flags/eval/", "rpc/flags/restjson", "cmd/holdfast/cli", "cmd/holdfast/flags/"}, "files are checked, and JSON is printed, as nodes do it"},
	{"cmd/holdfast/queues", []string{"client", "rpc/pb/queues", "rpc/queues/cron", "rpc/queues/restjson", "cmd/holdfast/cli"}, "times are computed, and JSON is printed, as nodes do it"},
	{"cmd/holdfast/cli", []string{"client", "rpc/certs"}, "code shared by all commands must not depend on a data type"},
	{"client", []string{"client/"}, "it has a method for each data type"},
	{"client/conn", []string{"rpc/certs", "rpc/clusterid", "rpc/holdfastpb", "rpc/codec"}, "the transport must not depend on data types, nor on the server, because users link it"},
	{"client/limits", []string{"client/conn", "rpc/holdfastpb", "rpc/limits/lease", "rpc/subject"}, "data types must not depend on each other"},
	{"client/sessions", []string{"client/conn", "rpc/holdfastpb", "rpc/codec", "rpc/exact", "rpc/pb/sessions", "rpc/sessions/sessiontoken"}, "data types must not depend on each other"},
	{"client/flags/", []string{"client/conn", "client/flags", "rpc/clusterid", "rpc/pb/flags", "rpc/flags/eval", "rpc/flags/tally"}, "the SDK evaluates flags as nodes do"},
	{"client/*", []string{"client/conn", "rpc/pb/*"}, "data types must not depend on each other"},
	{"client/clientip", nil, "a leaf, shared by adapters"},
	{"client/httplimit", []string{"client", "client/clientip", "client/limits", "rpc/limitheader"}, "adapters only use the public SDK"},
	{"client/otelholdfast", []string{"client/queues"}, "adapters only use the public SDK"},
	{"client/grpclimit", []string{"client", "client/limits", "client/httplimit"}, "adapters only use the public SDK"},
	{"client/httpsession", []string{"client", "client/clientip", "client/sessions"}, "adapters only use the public SDK"},
	{"client/scsstore", []string{"client", "client/sessions", "client/internal/webstore"}, "adapters only use the public SDK"},
	{"client/gorillastore", []string{"client", "client/sessions", "client/internal/webstore"}, "adapters only use the public SDK"},
	{"client/internal/fake", []string{"client", "rpc/holdfastpb", "rpc/pb/flags"}, "the tests define what the fake nodes do"},
	{"client/internal/webstore", []string{"client", "client/sessions"}, "the common part of the stores for frameworks"},
	{"client/load", nil, "load generation must not depend on the system under test"},
	{"client/holdfasttest", []string{"client", "node/", "rpc/process", "rpc/holdfastpb"}, "a real cluster for users' tests"},
	{"rpc", []string{"rpc/tracing", "rpc/certs", "rpc/strangers", "rpc/access", "rpc/serve", "rpc/frames", "rpc/codec", "rpc/exact", "rpc/jsonerror", "rpc/holdfastpb", "rpc/limitheader", "rpc/seal", "fsm", "fsm/catalog"}, "the servers get the data types as a list"},
	{"rpc/all", []string{"rpc/"}, "the list of data types"},
	{"rpc/serve", []string{"rpc/tracing", "rpc/access", "fsm", "fsm/catalog", "fsm/message", "rpc/codec", "rpc/holdfastpb", "rpc/seal", "storage/kv"}, "code shared by all data types must not depend on one of them"},
	{"rpc/tenant", []string{"rpc/access", "rpc/serve"}, "code shared by all data types must not depend on one of them"},
	{"rpc/frames", []string{"rpc/tracing", "rpc/access", "rpc/serve", "rpc/codec", "rpc/holdfastpb", "fsm", "storage/plant"}, "frames carry operations of any data type"},
	{"rpc/limits", append([]string{"fsm/limits", "rpc/limits/", "rpc/limitheader", "rpc/subject", "storage/kv"}, typeService...), "data types must not depend on each other"},
	{"rpc/sessions", append([]string{"fsm/sessions", "rpc/pb/sessions", "rpc/sessions/", "rpc/webhook"}, typeService...), "data types must not depend on each other"},
	{"rpc/sessions/notices", append([]string{"fsm/sessions", "rpc/pb/sessions", "rpc/webhook"}, typeService...), "data types must not depend on each other"},
	{"rpc/access", nil, "a leaf: callers and what they may do"},
	{"rpc/change", nil, "a leaf: what a request is about to change"},
	{"rpc/audit", append([]string{"fsm/audit", "rpc/pb/audit", "rpc/approvals", "rpc/clusterid"}, typeService...), "it knows data types only by their messages"},
	{"rpc/backup", append([]string{"rpc/backup/save", "rpc/pb/backup", "storage/backup", "storage/kv"}, typeService...), "it copies the rows of any data type"},
	{"rpc/monitor", append([]string{"fsm/pattern", "rpc/monitor/history", "rpc/pb/monitor"}, typeService...), "it knows data types only by their metrics"},
	{"rpc/monitor/history", nil, "a leaf: it only stores numbers"},
	{"rpc/backup/save", []string{"rpc/pb/backup", "storage/backup"}, "shared by SDK and server"},
	{"client/backup", []string{"rpc/backup/save", "rpc/pb/backup"}, "only programs that make backups link their format"},
	{"cmd/holdfast/backup", []string{"client", "client/backup", "rpc/backup", "rpc/pb/restore", "rpc/restore/load", "rpc/seal/keyring", "storage/backup", "cmd/holdfast/cli"}, "backups are files on the caller's machine"},
	{"rpc/tracing", nil, "a leaf: spans for the servers and the node"},
	{"rpc/tracing/otlp", []string{"rpc/tracing"}, "only the program links the exporters"},
	{"rpc/webhook", nil, "a leaf: signed requests to other services, for any data type"},
	{"rpc/links/", append([]string{"client/clientip", "fsm/links", "fsm/message", "rpc/links/", "rpc/pb/links"}, typeService...), "data types must not depend on each other"},
	{"rpc/flags/", append([]string{"fsm/flags/", "rpc/flags/", "rpc/pb/flags", "rpc/webhook"}, typeService...), "data types must not depend on each other"},
	{"rpc/queues/", append([]string{"fsm/queues/", "fsm/message", "rpc/queues/", "rpc/pb/queues", "rpc/pb/queuestate"}, typeService...), "data types must not depend on each other"},
	{"rpc/console", []string{"rpc/access", "rpc/audit", "rpc/console/", "fsm/catalog", "rpc/pb/monitor", "rpc/serve"}, "it knows data types only as sections"},
	{"rpc/console/", []string{"rpc/access", "rpc/console/chart", "rpc/console/form", "rpc/console/graph", "rpc/console/page", "rpc/holdfastpb", "rpc/pb/", "rpc/serve"}, "sections use the API, so that roles and the audit log apply"},
	{"rpc/console/login", []string{"client/clientip", "rpc/access", "rpc/console/page", "rpc/keys", "rpc/pb/keys", "rpc/serve"}, "the API must not be able to create a login"},
	{"rpc/console/flags", []string{"rpc/access", "rpc/console/chart", "rpc/console/graph", "rpc/console/page", "rpc/flags/eval/", "rpc/pb/", "rpc/serve"}, "definitions are read as nodes read them"},
	{"rpc/servetest", []string{"rpc/access", "rpc", "rpc/serve", "rpc/holdfastpb", "rpc/seal", "fsm/", "storage/kv"}, "a cluster in memory for the tests of any data type"},
	{"rpc/*", append([]string{"fsm/*", "rpc/pb/*"}, typeService...), "data types must not depend on each other"},
	{"rpc/restore/load", []string{"fsm/", "rpc/access", "rpc/all", "rpc/pb/", "rpc/seal", "rpc/serve", "rpc/sessions", "storage/backup"}, "it reads the rows of all data types, but reaches the cluster only through the API"},
	{"rpc/pb/", nil, "a leaf: generated code, and routing keys for the SDK and the server"},
	{"rpc/seal", nil, "a leaf: encryption before the log"},
	{"rpc/seal/keyring", []string{"rpc/seal"}, "key files need a library that other packages must not link"},
	{"rpc/process", []string{"rpc/access", "rpc", "rpc/all", "rpc/backup", "rpc/console", "fsm", "rpc/keys", "rpc/monitor", "rpc/queues/beanstalk", "rpc/seal", "rpc/serve", "rpc/servertls", "rpc/strangers", "node/", "fsm/catalog"}, "the only place that connects services with the node"},
	{"rpc/limits/policy", []string{"fsm/", "storage/kv"}, "finding limits needs the catalog but not the network"},
	{"rpc/limits/envoyrls", []string{"fsm/", "rpc/limits/policy", "rpc/subject"}, "a foreign protocol is only translated"},
	{"rpc/limits/replay", []string{"fsm", "fsm/limits"}, "shared by the command line and the console"},
	{"rpc/console/limits", []string{"rpc/access", "rpc/console/form", "rpc/console/graph", "rpc/console/page", "rpc/holdfastpb", "rpc/limits/replay", "rpc/serve"}, "it uses the API, except for replays, which need no cluster"},
	{"rpc/console/sessions", []string{"rpc/access", "rpc/console/form", "rpc/console/graph", "rpc/console/page", "rpc/holdfastpb", "rpc/pb/sessions", "rpc/serve"}, "sections use the API, so that roles and the audit log apply"},
	{"rpc/limits/top", nil, "a leaf: it only counts"},
	{"rpc/queues/cron", nil, "a leaf, shared by the server and the command line"},
	{"rpc/proto/", nil, "a build tool"},
	{"rpc/holdfastpb", nil, "generated code is a leaf"},
	{"rpc/servertls", []string{"rpc/certs"}, "TLS is below all protocols"},
	{"rpc/strangers", nil, "a leaf: limits below all protocols"},
	{"cmd/holdfast/cert", []string{"rpc/access", "rpc/certs/authority", "cmd/holdfast/cli"}, "it only writes files"},
	{"rpc/certs", nil, "a leaf, shared by SDK and server"},
	{"rpc/certs/authority", nil, "a leaf: it only issues certificates"},
	{"rpc/codec", nil, "a leaf, shared by SDK and server"},
	{"rpc/exact", nil, "a leaf, shared by SDK and server"},
	{"rpc/jsonerror", nil, "a leaf, shared by CLI and server"},
	{"rpc/limits/lease", []string{"storage/plant"}, "a leaf, shared by SDK and server"},
	{"rpc/limitheader", nil, "a leaf, shared by SDK and server"},
	{"rpc/subject", nil, "a leaf, shared by SDK and server"},
	{"rpc/flags/tally", []string{"rpc/pb/flags"}, "shared by SDK and server"},
	{"fsm/flags/usage", []string{"fsm", "fsm/message", "rpc/pb/flags"}, "shards cannot read the definitions, which are in the catalog"},
	{"rpc/flags/eval/", []string{"rpc/flags/eval/"}, "a leaf, shared by SDK and server"},
	{"rpc/clusterid", nil, "a leaf, shared by SDK and server"},
	{"rpc/sessions/sessiontoken", []string{"rpc/clusterid"}, "shared by SDK and server"},
	{"rpc/raftnet", []string{"storage/wire", "storage/plant"}, "the transport moves bytes and must not depend on the state"},
	{"node", []string{"rpc/tracing", "node/", "rpc/clusterid", "rpc/raftnet", "storage/", "fsm", "fsm/catalog"}, "the node runs any data type and must not depend on one"},
	{"node/shard", []string{"rpc/tracing", "fsm", "storage", "storage/kv", "storage/plant"}, "a Raft group can be tested without a node"},
	{"node/placement", []string{"fsm/catalog"}, "the planner is a pure function of the catalog"},
	{"node/growth", []string{"fsm", "fsm/catalog"}, "the decision to split is a pure function of measurements"},
	{"node/recovery", []string{"fsm", "fsm/catalog", "rpc/clusterid", "storage/kv"}, "a recovery needs no running node"},
	{"node/gossip", nil, "gossip only reports which nodes are alive"},
	{"fsm", []string{"storage/kv", "storage/wire", "storage/plant"}, "state machines only compute; the node does everything else"},
	{"fsm/catalog/catalogtest", []string{"fsm", "fsm/catalog", "storage/kv"}, "a catalog in memory, for tests"},
	{"fsm/pattern", nil, "a leaf: it only matches names"},
	{"fsm/queues/", []string{"fsm", "fsm/message", "fsm/pattern", "fsm/queues/", "rpc/pb/queuestate", "storage/kv", "storage/wire", "storage/plant"}, "data types must not depend on each other"},
	{"fsm/message", []string{"fsm", "storage/kv"}, "protobuf messages in any state machine"},
	{"fsm/message/messagetest", []string{"fsm", "fsm/message"}, "a shard in memory, for tests of types with protobuf messages"},
	{"fsm/*", []string{"fsm", "fsm/message", "fsm/pattern", "rpc/pb/*", "storage/kv", "storage/wire", "storage/plant"}, "data types must not depend on each other"},
	{"storage", []string{"storage/crypt", "storage/kv", "storage/opening", "storage/fatal", "storage/manifest", "storage/pace", "storage/reclaim"}, "storage only handles keys and values"},
	{"storage/backup", []string{"storage/wire"}, "backups are read and written without a server"},
	{"storage/opening", nil, "a leaf: when a database may compact"},
	{"storage/reclaim", nil, "a leaf: how a database frees the space of deleted keys"},
	{"storage/pace", nil, "a leaf: a file system that spreads writes over time"},
	{"storage/fatal", nil, "a leaf: how a database ends the process"},
	{"storage/manifest", nil, "a leaf: checksums for Pebble's manifests"},
	{"storage/crypt", nil, "a leaf: a file system that encrypts"},
	{"storage/kv", nil, "a leaf: interfaces"},
	{"storage/wire", nil, "a leaf: primitives of encodings"},
	{"storage/plant", nil, "a leaf: planted bugs, which are constants set to false in normal builds"},
	{"storage/raftlog", []string{"storage/crypt", "storage/opening", "storage/fatal", "storage/manifest", "storage/pace", "storage/reclaim", "storage/plant"}, "the log stores entries and must not depend on their meaning"},
	{"storage/storagetest", []string{"storage/raftlog", "storage/pace"}, "tests for every implementation of the log"},
	{"storage/raftlog/bolt", []string{"storage/crypt", "storage/raftlog"}, "the second implementation of one interface"},
	{"cluster-tests/", []string{"client/", "rpc/", "node/", "fsm/", "storage/", "cluster-tests/"}, "these tests may import everything"},
	{"cluster-tests/history", []string{"client"}, "a history has operations of any data type"},
	{"cluster-tests/models", []string{"client", "fsm", "cluster-tests/history"}, "code shared by all models must not depend on a data type"},
	{"cluster-tests/models/*", []string{"client", "client/*", "rpc/holdfastpb", "rpc/pb/*", "rpc/sessions/sessiontoken", "fsm/", "cluster-tests/history", "cluster-tests/models"}, "data types must not depend on each other"},
	{"cluster-tests/models/queues", []string{"client/conn", "rpc/pb/queues", "cluster-tests/history", "cluster-tests/models"}, "the checks of queues know only the API, not the state machine"},
	{"cluster-tests/models/all", []string{"cluster-tests/models/"}, "the list of the data types"},
	{"cluster-tests/check", []string{"rpc/all", "rpc/serve", "fsm", "fsm/catalog", "storage/kv", "cluster-tests/history", "cluster-tests/models"}, "the checks know data types only by their models"},
	{"cluster-tests/sim", []string{"client", "rpc/access", "rpc/process", "node/", "fsm", "fsm/catalog", "storage/crypt", "cluster-tests/"}, "the tests know data types only through package models"},
	{"cluster-tests/chaos", []string{"client", "rpc/holdfastpb", "fsm", "storage/plant", "cluster-tests/"}, "the tests know data types only through package models"},
	{"examples/", []string{"client", "client/queues"}, "examples only use the public SDK"},
	{"bench", []string{"client", "client/flags", "client/keys", "client/load", "client/queues", "rpc/holdfastpb", "rpc/pb/links", "fsm/", "storage"}, "it uses the SDK, and the packages that it measures by themselves"},
}

// testKits may only be imported by tests, by each other and by cluster-tests.
var testKits = []string{"fsm/message/messagetest", "rpc/servetest", "client/holdfasttest", "cmd/holdfast/cli/clitest", "client/internal/fake", "fsm/fsmtest", "fsm/catalog/catalogtest", "storage/storagetest"}

// file is a Go file that the rules check.
type file struct {
	path string // relative to the module's root, with /
	test bool
	code *ast.File
	size int // lines
}

func (f *file) dir() string { return path.Dir(f.path) }

func (f *file) generated() bool { return ast.IsGenerated(f.code) }

// fits returns how well a pattern matches a package: an exact match is best, then the longest pattern. It returns -1 if
// the pattern does not match.
func fits(pattern, pkg string) int {
	switch {
	case pattern == pkg:
		return 1000
	case strings.HasSuffix(pattern, "/") && strings.HasPrefix(pkg+"/", pattern):
		return len(pattern)
	case strings.HasSuffix(pattern, "/*") && path.Dir(pattern) == path.Dir(pkg):
		return len(pattern)
	}
	return -1
}

func layerOf(pkg string) (found *layer) {
	best := -1
	for i := range layers {
		if n := fits(layers[i].folder, pkg); n > best {
			found, best = &layers[i], n
		}
	}
	return found
}

// ofSDK reports whether users of the SDK import a package, directly or indirectly.
func ofSDK(pkg string) bool {
	if pkg == "client/holdfasttest" {
		return false
	}
	return fits("client/", pkg) >= 0 || slices.ContainsFunc(layers, func(l layer) bool {
		return l.folder != "client/holdfasttest" && fits("client/", l.folder) >= 0 && slices.ContainsFunc(l.may, func(p string) bool { return fits(p, pkg) >= 0 })
	})
}

// checkImports reports imports that the table does not allow.
func checkImports(f *file) (problems []string) {
	l := layerOf(f.dir())
	if l == nil {
		return []string{f.path + ": no rule for this folder: add one to the table, with its reason"}
	}
	for _, spec := range f.code.Imports {
		name, err := strconv.Unquote(spec.Path.Value)
		if err != nil {
			return []string{f.path + ": " + err.Error()}
		}
		target, ours := strings.CutPrefix(name, module)
		if ours && f.test && ofSDK(f.dir()) && !ofSDK(target) {
			problems = append(problems, fmt.Sprintf("%s imports %s: go mod tidy would add that to the modules of the SDK's users; move the test to cluster-tests/sdk", f.path, target))
			continue
		}
		if !ours || f.test && f.dir() != "fsm" && !strings.HasPrefix(f.dir(), "fsm/") {
			continue // tests may import everything; only tests of state machines may not
		}
		kit := slices.Contains(testKits, target)
		if kit && (f.test || slices.Contains(testKits, f.dir()) || strings.HasPrefix(f.dir(), "cluster-tests/")) {
			continue
		}
		allowed := !kit && slices.ContainsFunc(l.may, func(p string) bool {
			return fits(strings.Replace(p, "*", path.Base(f.dir()), 1), target) >= 0
		})
		if !allowed && !(f.test && target == f.dir()) {
			problems = append(problems, fmt.Sprintf("%s imports %s: %s", f.path, target, l.why))
		}
	}
	return problems
}

// impure are packages that could make the state depend on something other than the log.
var impure = []string{"time", "math/rand", "math/rand/v2", "crypto/rand", "net", "os", "log", "log/slog", "sync", "runtime", "context", "unsafe", "reflect"}

// checkPurity reports what a state machine must not do. It only looks at syntax: it finds a range over a map if the map
// is created or declared in the same file.
func checkPurity(f *file) (problems []string) {
	if f.test || f.dir() != "fsm" && !strings.HasPrefix(f.dir(), "fsm/") || slices.Contains(testKits, f.dir()) {
		return nil
	}
	for _, spec := range f.code.Imports {
		if name, _ := strconv.Unquote(spec.Path.Value); slices.Contains(impure, name) {
			problems = append(problems, fmt.Sprintf("%s imports %s: the same log must give the same state everywhere", f.path, name))
		}
	}
	maps := mapNames(f.code)
	ast.Inspect(f.code, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.GoStmt, *ast.SelectStmt, *ast.SendStmt:
			problems = append(problems, f.path+": a state machine has no goroutines")
		case *ast.RangeStmt:
			if name := lastName(n.X); maps[name] {
				problems = append(problems, fmt.Sprintf("%s: range over the map %s: its order differs from replica to replica", f.path, name))
			}
		}
		return true
	})
	return problems
}

// mapNames returns the names of variables and fields that are maps.
func mapNames(code *ast.File) map[string]bool {
	names := make(map[string]bool)
	isMap := func(e ast.Expr) bool {
		if call, ok := e.(*ast.CallExpr); ok && len(call.Args) > 0 && lastName(call.Fun) == "make" {
			e = call.Args[0]
		}
		if lit, ok := e.(*ast.CompositeLit); ok {
			e = lit.Type
		}
		_, ok := e.(*ast.MapType)
		return ok
	}
	ast.Inspect(code, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.Field:
			for _, name := range n.Names {
				names[name.Name] = names[name.Name] || isMap(n.Type)
			}
		case *ast.ValueSpec:
			for i, name := range n.Names {
				names[name.Name] = names[name.Name] || n.Type != nil && isMap(n.Type) || i < len(n.Values) && isMap(n.Values[i])
			}
		case *ast.AssignStmt:
			for i, left := range n.Lhs {
				if i < len(n.Rhs) && isMap(n.Rhs[i]) {
					names[lastName(left)] = true
				}
			}
		}
		return true
	})
	return names
}

func lastName(e ast.Expr) string {
	switch e := e.(type) {
	case *ast.Ident:
		return e.Name
	case *ast.SelectorExpr:
		return e.Sel.Name
	}
	return ""
}

// maxLines is the largest size of a file that people can still keep in mind.
const maxLines = 600

var vague = []string{"util", "utils", "common", "helper", "helpers", "misc", "base", "shared"}

func checkShape(f *file) (problems []string) {
	if f.size > maxLines && !f.generated() {
		problems = append(problems, fmt.Sprintf("%s has %d lines, at most %d are allowed: split it", f.path, f.size, maxLines))
	}
	if slices.Contains(vague, f.code.Name.Name) {
		problems = append(problems, fmt.Sprintf("%s: the name of package %s does not say what it is for", f.path, f.code.Name.Name))
	}
	return problems
}

var rules = map[string]func(*file) []string{
	"imports": checkImports, "purity": checkPurity, "shape": checkShape,
}

func TestArchitecture(t *testing.T) {
	var files []*file
	err := filepath.WalkDir(".", func(name string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir() && (d.Name() == "testdata" || d.Name() == "bin" || name != "." && strings.HasPrefix(d.Name(), ".")):
			return fs.SkipDir
		case d.IsDir() || !strings.HasSuffix(name, ".go") || !strings.ContainsRune(filepath.ToSlash(name), '/'):
			return nil
		}
		text, err := os.ReadFile(name)
		if err != nil {
			return err
		}
		f, err := parse(filepath.ToSlash(name), string(text))
		files = append(files, f)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	if len(files) < 100 {
		t.Fatalf("found only %d files: run this in the module's root", len(files))
	}
	for name, rule := range rules {
		t.Run(name, func(t *testing.T) {
			for _, f := range files {
				for _, problem := range rule(f) {
					t.Error(problem)
				}
			}
		})
	}
}

func parse(name, text string) (*file, error) {
	code, err := parser.ParseFile(token.NewFileSet(), name, text, parser.ParseComments)
	return &file{path: name, test: strings.HasSuffix(name, "_test.go"), code: code, size: strings.Count(text, "\n")}, err
}

// Each rule reports what it forbids, and nothing else.
func TestTheRulesFindViolations(t *testing.T) {
	for _, test := range []struct {
		name, path, text string
		rule             func(*file) []string
		fails            bool
	}{
		{"downwards", "node/x.go", `package node; import _ "github.com/holdfastdb/holdfast/storage"`, checkImports, false},
		{"upwards", "storage/x.go", `package storage; import _ "github.com/holdfastdb/holdfast/node"`, checkImports, true},
		{"to a data type", "node/x.go", `package node; import _ "github.com/holdfastdb/holdfast/fsm/limits"`, checkImports, true},
		{"between data types", "fsm/limits/x.go", `package counter; import _ "github.com/holdfastdb/holdfast/fsm/catalog"`, checkImports, true},
		{"between commands of data types", "cmd/holdfast/limits/x.go", `package limits; import _ "github.com/holdfastdb/holdfast/cmd/holdfast/sessions"`, checkImports, true},
		{"from what commands share to a data type", "cmd/holdfast/cli/x.go", `package cli; import _ "github.com/holdfastdb/holdfast/cmd/holdfast/limits"`, checkImports, true},
		{"between data types of the SDK", "client/limits/x.go", `package limits; import _ "github.com/holdfastdb/holdfast/client/sessions"`, checkImports, true},
		{"a data type in the transport", "client/conn/x.go", `package conn; import _ "github.com/holdfastdb/holdfast/client/limits"`, checkImports, true},
		{"between models of data types", "cluster-tests/models/limits/x.go", `package limits; import _ "github.com/holdfastdb/holdfast/cluster-tests/models/sessions"`, checkImports, true},
		{"a server in the SDK", "client/x.go", `package client; import _ "github.com/holdfastdb/holdfast/rpc"`, checkImports, true},
		{"a server in a test of the SDK", "client/x_test.go", `package client; import _ "github.com/holdfastdb/holdfast/client/holdfasttest"`, checkImports, true},
		{"a server in a test of a leaf", "rpc/codec/x_test.go", `package codec; import _ "github.com/holdfastdb/holdfast/node"`, checkImports, true},
		{"a leaf in a test of the SDK", "client/x_test.go", `package client; import _ "github.com/holdfastdb/holdfast/rpc/codec"`, checkImports, false},
		{"a data type's own messages", "rpc/toy/x.go", `package toy; import _ "github.com/holdfastdb/holdfast/rpc/pb/toy"`, checkImports, false},
		{"another data type's messages", "rpc/toy/x.go", `package toy; import _ "github.com/holdfastdb/holdfast/rpc/pb/links"`, checkImports, true},
		{"another data type's state machine", "rpc/toy/x.go", `package toy; import _ "github.com/holdfastdb/holdfast/fsm/links"`, checkImports, true},
		{"a test kit in a test", "fsm/x_test.go", `package fsm; import _ "github.com/holdfastdb/holdfast/fsm/fsmtest"`, checkImports, false},
		{"a test kit in the product", "fsm/x.go", `package fsm; import _ "github.com/holdfastdb/holdfast/fsm/fsmtest"`, checkImports, true},
		{"a folder without a rule", "extras/x.go", `package extras`, checkImports, true},
		{"a clock", "fsm/x.go", `package fsm; import _ "time"`, checkPurity, true},
		{"a clock elsewhere", "node/x.go", `package node; import _ "time"`, checkPurity, false},
		{"a goroutine", "fsm/url/x.go", `package url; func f() { go f() }`, checkPurity, true},
		{"a channel", "fsm/url/x.go", `package url; func f(c chan int) { c <- 1 }`, checkPurity, true},
		{"a map's order", "fsm/x.go", `package fsm; func f() { m := map[int]int{}; for range m {} }`, checkPurity, true},
		{"a field's order", "fsm/x.go", `package fsm; type t struct { m map[int]int }; func (x t) f() { for range x.m {} }`, checkPurity, true},
		{"a made map's order", "fsm/x.go", `package fsm; func f() { m := make(map[int]int); for range m {} }`, checkPurity, true},
		{"a slice's order", "fsm/x.go", `package fsm; func f(s []int) { for range s {} }`, checkPurity, false},
		{"a long file", "rpc/x.go", "package rpc\n" + strings.Repeat("// line\n", maxLines+1), checkShape, true},
		{"a long generated file", "rpc/x.go", "// Code generated by x. DO NOT EDIT.\n\npackage rpc\n" + strings.Repeat("// line\n", maxLines+1), checkShape, false},
		{"a vague name", "rpc/util/x.go", "package util", checkShape, true},
	} {
		t.Run(test.name, func(t *testing.T) {
			f, err := parse(test.path, test.text)
			if err != nil {
				t.Fatal(err)
			}
			if problems := test.rule(f); (len(problems) > 0) != test.fails {
				t.Errorf("fails %v, want %v: %v", len(problems) > 0, test.fails, problems)
			}
		})
	}
}
