package holdfast_test

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

const module = "github.com/holdfastdb/holdfast/"

// layers are the top-level folders. A package may import its own layer and those after it.
var layers = []string{"cluster-tests", "examples", "cmd", "embedded", "client", "node", "console", "rpc", "fsm", "storage", "internal", "api"}

// sdkExceptions lists the SDK packages that may link server code. The value is the reason for the exception.
var sdkExceptions = map[string]string{
	"client/holdfasttest": "it starts real nodes",
	"client/admin/backup": "it writes the format of backups",
}

// importersOfAllTypes lists the packages that belong to no data type but may import all of them. The value is the reason.
var importersOfAllTypes = map[string]string{
	"cmd/holdfast":                      "it lists the commands",
	"cmd/holdfast/cli/operations/bench": "it has workloads for most data types",
	"cmd/holdfast/demo":                 "it shows all data types",
	"client":                            "it has a method for each data type",
	"console":                           "it lists the sections",
	"rpc/all":                           "it lists the services",
	"rpc/operations/restore/load":       "it checks the rows of a backup",
	"internal/conn/fake":                "it stands in for nodes in the tests of the SDK",
}

// typeExceptions lists the other allowed imports of a data type. The key is the importing folder and the data type, and the
// value is the reason.
var typeExceptions = map[[2]string]string{
	{"client/holdfasttest", "queues"}:                 "it has assertions for tasks",
	{"client/holdfasttest", "notifications"}:          "it has assertions for notifications",
	{"client/otelholdfast", "queues"}:                 "it traces the handlers of workers",
	{"rpc", "limits"}:                                 "REST can respond to a check with status 429 and its headers",
	{"rpc/security/keys", "sessions"}:                 "logins of the console are stored as sessions",
	{"rpc/types/notifications/provider", "limits"}:    "a provider with a rate policy takes tokens through the public API of limits",
	{"rpc/types/files/leader", "queues"}:              "steps become tasks through the public API of queues",
	{"cmd/holdfast/cli/types/files/worker", "queues"}: "it is an ordinary worker of the SDK",
	{"cmd/holdfast/cli/types/files", "queues"}:        "it runs that worker",
	{"rpc/types/queues", "limits"}:                    "a queue with a rate policy takes tokens through the public API of limits",
}

// testKits may only be imported by tests, by each other and by cluster-tests.
var testKits = []string{
	"cmd/holdfast/cli/clitest", "client/holdfasttest", "client/internal/fakeclient", "rpc/serve/servetest", "fsm/fsmtest",
	"fsm/catalog/catalogtest", "fsm/message/messagetest", "storage/storagetest", "internal/conn/fake", "internal/testenv",
	"internal/testenv/memnet", "internal/testenv/testproc", "node/process/processtest",
}

// file is a parsed Go file, the input of the architecture rules.
type file struct {
	path      string // relative to the module's root, with /
	test      bool
	code      *ast.File
	lineCount int // lines that are not blank
}

func (f *file) dir() string { return path.Dir(f.path) }

func (f *file) generated() bool { return ast.IsGenerated(f.code) }

// imports returns the packages of this module that the file imports, relative to the module's root.
func (f *file) imports() (packages []string) {
	for _, spec := range f.code.Imports {
		if pkg, inModule := strings.CutPrefix(strings.Trim(spec.Path.Value, `"`), module); inModule {
			packages = append(packages, pkg)
		}
	}
	return packages
}

// within reports whether pkg is one of the folders or is nested in one of them.
func within(pkg string, folders ...string) bool {
	return slices.ContainsFunc(folders, func(folder string) bool { return strings.HasPrefix(pkg+"/", folder+"/") })
}

// layerOf returns the position of a package in layers, or -1.
func layerOf(pkg string) int {
	if pkg == "client/holdfasttest" { // it is built on embedded nodes, but lives where users of the SDK look for it
		pkg = "embedded"
	}
	return slices.IndexFunc(layers, func(layer string) bool { return within(pkg, layer) })
}

// dataTypeOf returns the data type to which a package belongs, or "". Most layers keep data types in a folder called types.
// The other layers omit that folder to keep import paths short; there, a folder belongs to a data type if fsm/types has a
// folder of the same name.
func dataTypeOf(pkg string) string {
	if _, rest, found := strings.Cut(pkg, "/types/"); found {
		name, _, _ := strings.Cut(rest, "/")
		return name
	}

	for _, parent := range []string{"client/", "api/pb/", "internal/protocol/"} {
		if rest, found := strings.CutPrefix(pkg, parent); found {
			name, _, _ := strings.Cut(rest, "/")
			if _, err := os.Stat(filepath.Join("fsm", "types", name)); err == nil {
				return name
			}
		}
	}
	return ""
}

// inSDK reports whether users of the SDK may link a package without linking the server.
func inSDK(pkg string) bool {
	return within(pkg, "client", "api", "internal") && sdkExceptions[pkg] == ""
}

// forbidden returns the reason why package from must not import package to, or "" if the import is allowed.
func forbidden(from, to string) string {
	fromType := dataTypeOf(from)
	toType := dataTypeOf(to)

	// Cluster tests and examples may use any data type. That does not extend to the test models of individual data types.
	usesAnyType := fromType == "" && (within(from, "cluster-tests", "examples") || importersOfAllTypes[from] != "")
	otherType := toType != "" && toType != fromType && !usesAnyType
	switch {
	case layerOf(to) < layerOf(from):
		return "imports point down the list " + strings.Join(layers, ", ")
	case within(from, "node") && from != "node/process" && within(to, "console", "rpc"):
		return "in node, only process connects a node to its servers"
	case inSDK(from) && !inSDK(to):
		return "the SDK must not link the server"
	case within(from, "examples") && !within(to, "embedded", "client", "api"):
		return "examples use only what is promised to users"
	case within(from, "fsm") && !within(to, "fsm", "api/pb") && !slices.Contains(pureLeaves, to):
		return "state machines only compute"
	case otherType && typeExceptions[[2]string{from, toType}] == "":
		return "a data type is used only by its own folders; move what others need into the core"
	case slices.Contains(testKits, to) && !slices.Contains(testKits, from) && !within(from, "cluster-tests"):
		return "only tests may import a test kit"
	}

	return ""
}

// forbiddenInTest returns the reason why a test in package from must not import package to, or "" if the import is allowed.
func forbiddenInTest(from, to string) string {
	switch {
	case inSDK(from) && !inSDK(to):
		return "go mod tidy would add the server to the modules of the SDK's users; move the test to cluster-tests/sdk"
	case within(from, "fsm") && !slices.Contains(testKits, to):
		return forbidden(from, to)
	}
	return ""
}

func checkImports(f *file) (problems []string) {
	if layerOf(f.dir()) < 0 {
		return []string{f.path + ": this folder belongs to no layer"}
	}

	rule := forbidden
	if f.test {
		rule = forbiddenInTest
	}

	for _, pkg := range f.imports() {
		if why := rule(f.dir(), pkg); why != "" {
			problems = append(problems, fmt.Sprintf("%s imports %s: %s", f.path, pkg, why))
		}
	}
	return problems
}

// pureLeaves are the packages outside of fsm and api/pb that state machines may import.
var pureLeaves = []string{"storage/kv", "storage/wire", "internal/inject", "internal/protocol/routing", "internal/protocol/sizes"}

// maxLines limits the length of a file. Blank lines are not counted, so that authors can use them freely to structure code.
const maxLines = 600

// vaguePackageNames lists forbidden package names, which do not say what a package is for.
var vaguePackageNames = []string{"util", "utils", "common", "helper", "helpers", "misc", "base", "shared"}

func checkShape(f *file) (problems []string) {
	if f.lineCount > maxLines && !f.generated() {
		problems = append(problems, fmt.Sprintf("%s has %d lines that are not blank, at most %d are allowed: split it", f.path, f.lineCount, maxLines))
	}
	if slices.Contains(vaguePackageNames, f.code.Name.Name) {
		problems = append(problems, fmt.Sprintf("%s: the name of package %s does not say what it is for", f.path, f.code.Name.Name))
	}
	return problems
}

// Limits on the entries per folder, so that a listing is easy to scan. Tests and generated files do not count.
const maxSubfolders, maxFiles = 12, 30

// checkFolders reports folders that have too many entries.
func checkFolders(files []*file) (problems []string) {
	sources := make(map[string]int)
	folders := make(map[string]bool)
	for _, f := range files {
		if !f.test && !f.generated() {
			sources[f.dir()]++
		}
		for dir := f.dir(); dir != "."; dir = path.Dir(dir) {
			folders[dir] = true
		}
	}

	subfolders := make(map[string]int)
	for dir := range folders {
		if dataTypeOf(dir) == "" || dataTypeOf(path.Dir(dir)) != "" { // data type folders do not count toward the limit
			subfolders[path.Dir(dir)]++
		}
	}

	for _, dir := range slices.Sorted(maps.Keys(folders)) {
		if sources[dir] > maxFiles || subfolders[dir] > maxSubfolders {
			problems = append(problems, fmt.Sprintf("%s has %d files and %d subfolders, at most %d and %d are allowed: group them",
				dir, sources[dir], subfolders[dir], maxFiles, maxSubfolders))
		}
	}
	return problems
}

var rules = map[string]func(*file) []string{
	"imports": checkImports, "shape": checkShape,
}

// isSkippedFolder reports whether a folder should be skipped because it is hidden or contains build output, dependencies or test data.
func isSkippedFolder(folder string) bool {
	isHidden := folder != "." && strings.HasPrefix(folder, ".")
	return isHidden || slices.Contains([]string{"bin", "dist", "node_modules", "testdata"}, folder)
}

// sourceFiles returns all Go files below the root of the repository.
func sourceFiles(t *testing.T) (files []*file) {
	err := filepath.WalkDir(".", func(name string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir() && isSkippedFolder(d.Name()):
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
	return files
}

func TestArchitecture(t *testing.T) {
	files := sourceFiles(t)
	for _, problem := range checkFolders(files) {
		t.Error(problem)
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

// An unused entry in typeExceptions would silently allow a forbidden import that is added later.
func TestEveryExceptionIsUsed(t *testing.T) {
	used := make(map[[2]string]bool)
	for _, f := range sourceFiles(t) {
		for _, pkg := range f.imports() {
			if !f.test {
				used[[2]string{f.dir(), dataTypeOf(pkg)}] = true
			}
		}
	}

	for exception := range typeExceptions {
		if !used[exception] {
			t.Errorf("%s no longer imports %s: remove the exception", exception[0], exception[1])
		}
	}
}

func TestCheckFoldersReportsTooManyEntries(t *testing.T) {
	for pattern, limit := range map[string]int{"rpc/x%d.go": maxFiles, "rpc/x%d/x.go": maxSubfolders} {
		var files []*file
		for i := range limit + 1 {
			f, _ := parse(fmt.Sprintf(pattern, i), "package x")
			files = append(files, f)
		}

		if atLimit, overLimit := checkFolders(files[:limit]), checkFolders(files); len(atLimit) != 0 || len(overLimit) != 1 {
			t.Errorf("%s: got %q for %d entries and %q for one more, want no problem and one", pattern, atLimit, limit, overLimit)
		}
	}
}

// fileSet holds the positions of all parsed files. Type checking requires the files of a package to share one file set.
var fileSet = token.NewFileSet()

func parse(name, text string) (*file, error) {
	code, err := parser.ParseFile(fileSet, name, text, parser.ParseComments)
	return &file{path: name, test: strings.HasSuffix(name, "_test.go"), code: code, lineCount: nonBlankLines(text)}, err
}

func nonBlankLines(text string) (count int) {
	for line := range strings.Lines(text) {
		if strings.TrimSpace(line) != "" {
			count++
		}
	}
	return count
}

func TestCheckImports(t *testing.T) {
	for _, test := range []struct {
		file, imports string
		wantProblem   bool
	}{
		{"node/x.go", "storage", false},
		{"storage/x.go", "node", true},
		{"storage/x_test.go", "node", false},
		{"rpc/x.go", "client/clientip", true},
		{"internal/conn/x.go", "client", true},
		{"node/process/x.go", "rpc", false},
		{"node/shard/x.go", "rpc/serve", true},
		{"client/x.go", "rpc", true},
		{"client/x.go", "client/holdfasttest", true},
		{"client/x_test.go", "client/holdfasttest", true},
		{"client/holdfasttest/x.go", "node", false},
		{"client/holdfasttest/x.go", "embedded", false},
		{"client/x.go", "embedded", true},
		{"embedded/x.go", "client", false},
		{"embedded/x.go", "client/holdfasttest", true},
		{"internal/protocol/codec/x_test.go", "node", true},
		{"examples/x.go", "internal/conn", true},
		{"fsm/x.go", "storage", true},
		{"fsm/x.go", "internal/sleep", true},
		{"fsm/x.go", "fsm/fsmtest", true},
		{"fsm/x_test.go", "fsm/fsmtest", false},
		{"node/x.go", "fsm/types/limits", true},
		{"internal/conn/x.go", "api/pb/limits", true},
		{"rpc/all/x.go", "rpc/types/limits", false},
		{"rpc/types/toy/x.go", "fsm/types/toy", false},
		{"rpc/types/toy/x.go", "fsm/types/links", true},
		{"rpc/types/toy/x.go", "api/pb/links", true},
		{"client/limits/x.go", "client/sessions", true},
		{"cluster-tests/models/types/toy/x.go", "cluster-tests/models/types/links", true},
	} {
		f, err := parse(test.file, fmt.Sprintf("package x; import _ %q", module+test.imports))
		if err != nil {
			t.Fatal(err)
		}
		if problems := checkImports(f); (len(problems) > 0) != test.wantProblem {
			t.Errorf("%s imports %s: got problems %q, want a problem: %v", test.file, test.imports, problems, test.wantProblem)
		}
	}
}

// Each rule reports what it forbids, and nothing else.
func TestRulesReportViolations(t *testing.T) {
	for _, test := range []struct {
		name, path, text string
		rule             func(*file) []string
		wantProblem      bool
	}{
		{"a folder without a rule", "extras/x.go", `package extras`, checkImports, true},
		{"a long file", "rpc/x.go", "package rpc\n" + strings.Repeat("// line\n", maxLines+1), checkShape, true},
		{"a long generated file", "rpc/x.go", "// Code generated by x. DO NOT EDIT.\n\npackage rpc\n" + strings.Repeat("// line\n", maxLines+1), checkShape, false},
		{"a file with many blank lines", "rpc/x.go", "package rpc\n" + strings.Repeat("// line\n\n", maxLines-1), checkShape, false},
		{"a vague name", "rpc/util/x.go", "package util", checkShape, true},
	} {
		t.Run(test.name, func(t *testing.T) {
			f, err := parse(test.path, test.text)
			if err != nil {
				t.Fatal(err)
			}

			if problems := test.rule(f); (len(problems) > 0) != test.wantProblem {
				t.Errorf("reported a problem = %v, want %v; problems: %v", len(problems) > 0, test.wantProblem, problems)
			}
		})
	}
}
