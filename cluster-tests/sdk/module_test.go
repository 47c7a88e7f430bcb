package sdk_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/internal/testenv"
)

const module = "github.com/holdfastdb/holdfast"

// readmeProgram returns the source of the Go example in README.md.
func readmeProgram(t *testing.T) string {
	t.Helper()
	text, err := os.ReadFile("../../README.md")
	if err != nil {
		t.Fatal(err)
	}

	_, after, found := strings.Cut(string(text), "```go\npackage main\n")
	code, _, closed := strings.Cut(after, "```")
	if !found || !closed {
		t.Fatal("README.md has no program")
	}
	return "package main\n" + code
}

// serverPackage matches the import paths that only the server should need.
var serverPackage = regexp.MustCompile(`^github.com/(hashicorp/raft|cockroachdb/pebble|holdfastdb/holdfast/(node|console|rpc|fsm|storage))(/|$)`)

// The test runs go mod tidy as a user would. That command also resolves the test dependencies of every imported package, and
// ignores the replace directives in Holdfast's go.mod.
func TestSDKDoesNotDependOnServerPackages(t *testing.T) {
	testenv.Slow(t)
	root, err := filepath.Abs("../..")
	if err != nil {
		t.Fatal(err)
	}

	for name, code := range map[string]string{
		"the program in README.md": readmeProgram(t),
		"every adapter": `package main

import (
	_ "github.com/holdfastdb/holdfast/client/sessions/gorillastore"
	_ "github.com/holdfastdb/holdfast/client/limits/grpclimit"
	_ "github.com/holdfastdb/holdfast/client/limits/httplimit"
	_ "github.com/holdfastdb/holdfast/client/sessions/httpsession"
	_ "github.com/holdfastdb/holdfast/client/otelholdfast"
	_ "github.com/holdfastdb/holdfast/client/sessions/scsstore"
)

func main() {}
`,
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			run := func(args ...string) string {
				t.Helper()
				cmd := exec.CommandContext(t.Context(), "go", args...)
				cmd.Dir = dir
				cmd.Env = append(os.Environ(), "GOWORK=off")
				out, err := cmd.CombinedOutput()
				if err != nil {
					t.Fatalf("go %s: %v\n%s", strings.Join(args, " "), err, out)
				}
				return string(out)
			}

			if err := os.WriteFile(filepath.Join(dir, "main.go"), []byte(code), 0o666); err != nil {
				t.Fatal(err)
			}

			run("mod", "init", "x")
			run("mod", "edit", "-require", module+"@v0.0.0", "-replace", module+"="+root)
			run("mod", "tidy")
			run("build", "-o", os.DevNull)

			for dep := range strings.Lines(run("list", "-deps")) {
				if dep = strings.TrimSpace(dep); serverPackage.MatchString(dep) {
					t.Errorf("the program links %s", dep)
				}
			}
		})
	}
}
