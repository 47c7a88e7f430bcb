package sdk_test

import (
	"encoding/json"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/client/holdfasttest"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

// The SDK's examples connect to a node on localhost, and a "Prints:" comment documents their output. This test uses a build overlay
// to turn each such comment into an output comment that go test verifies, and runs the examples against a real cluster.
func TestExamplesPrintDocumentedOutput(t *testing.T) {
	testenv.Slow(t)

	// The examples use everyday names and leave their data behind, so they must not share a cluster with other tests.
	own := holdfasttest.Start(t, 1)

	var overlay struct{ Replace map[string]string } // see go help build
	overlay.Replace = make(map[string]string)

	examples := 0
	var packages []string
	for _, name := range exampleFiles(t) {
		text, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}

		patched := strings.NewReplacer("// Prints:", "// Output:", "127.0.0.1:7400", own.Addrs()[0]).Replace(string(text))
		examples += strings.Count(patched, "// Output:")
		overlay.Replace[name] = writeTempFile(t, patched)
		packages = append(packages, filepath.Dir(name))
	}

	overlayJSON, err := json.Marshal(overlay)
	if err != nil {
		t.Fatal(err)
	}

	cmd := exec.CommandContext(t.Context(), "go", "test", "-count=1", "-vet=off", "-v", "-run=^Example", "-overlay="+writeTempFile(t, string(overlayJSON)))
	cmd.Args = append(cmd.Args, packages...)
	cmd.Dir = "../.."

	out, err := cmd.CombinedOutput()
	if passed := strings.Count(string(out), "--- PASS: Example"); err != nil || passed != examples || examples == 0 {
		t.Errorf("%d of %d examples passed, %v\n%s", passed, examples, err, out)
	}
}

// exampleFiles returns the absolute paths of the files with examples, at any depth below client.
func exampleFiles(t *testing.T) (names []string) {
	t.Helper()
	root, err := filepath.Abs("../../client")
	if err != nil {
		t.Fatal(err)
	}

	err = filepath.WalkDir(root, func(name string, _ fs.DirEntry, err error) error {
		if matches, _ := filepath.Match("example*_test.go", filepath.Base(name)); matches { // the pattern is valid
			names = append(names, name)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return names
}

// writeTempFile writes text to a file that is deleted at the end of the test, and returns its path.
func writeTempFile(t *testing.T, text string) (name string) {
	t.Helper()
	name = filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(name, []byte(text), 0o666); err != nil {
		t.Fatal(err)
	}
	return name
}
