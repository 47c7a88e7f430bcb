package install

import (
	"bufio"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"golang.org/x/mod/module"
	"golang.org/x/mod/zip"
)

const (
	modulePath = "github.com/holdfastdb/holdfast"
	// moduleVersion is the version under which the test publishes the working tree.
	moduleVersion = "v0.999.0"
	repository    = "../.."
)

// sourceFile is a file of the repository, named by its path from the root. It implements zip.File.
type sourceFile string

func (f sourceFile) Path() string { return string(f) }
func (f sourceFile) Lstat() (os.FileInfo, error) {
	return os.Lstat(filepath.Join(repository, string(f)))
}
func (f sourceFile) Open() (io.ReadCloser, error) {
	return os.Open(filepath.Join(repository, string(f)))
}

// publish writes a module proxy that holds the working tree as moduleVersion, and returns its directory.
func publish(t *testing.T) string {
	proxy := t.TempDir()
	versions := filepath.Join(proxy, modulePath, "@v")
	check(t, os.MkdirAll(versions, 0o777))

	for name, text := range map[string]string{
		"list":                  moduleVersion + "\n",
		moduleVersion + ".info": `{"Version":"` + moduleVersion + `"}`,
		moduleVersion + ".mod":  read(t, repository+"/go.mod"),
	} {
		check(t, os.WriteFile(filepath.Join(versions, name), []byte(text), 0o666))
	}

	var files []zip.File
	for name := range strings.Lines(run(t, "git", "-C", repository, "ls-files", "--cached", "--others", "--exclude-standard")) {
		files = append(files, sourceFile(strings.TrimSpace(name)))
	}

	archive, err := os.Create(filepath.Join(versions, moduleVersion+".zip"))
	check(t, err)
	check(t, zip.Create(archive, module.Version{Path: modulePath, Version: moduleVersion}, files))
	check(t, archive.Close())
	return proxy
}

// user is the Go environment of someone who gets Holdfast from a module proxy.
type user struct {
	env []string
	bin string // GOBIN
}

func newUser(t *testing.T) user {
	// The user has a module cache of their own, so that moduleVersion does not stay in the real one. The real one is their
	// second proxy, which saves downloading the dependencies again.
	downloaded := strings.TrimSpace(run(t, "go", "env", "GOMODCACHE")) + "/cache/download"
	upstream := strings.TrimSpace(run(t, "go", "env", "GOPROXY"))

	bin := t.TempDir()
	return user{bin: bin, env: []string{
		"GOPROXY=file://" + publish(t) + ",file://" + downloaded + "," + upstream,
		"GOMODCACHE=" + t.TempDir(),
		"GOBIN=" + bin,
		"GOSUMDB=off", // it does not know moduleVersion
		"GOWORK=off",
		"CGO_ENABLED=0",
		"GOFLAGS=-modcacherw -trimpath -buildvcs=false",
	}}
}

// shell runs a script in dir and returns its standard output. The scripts compile for minutes, so they get a low priority: other tests
// that run meanwhile have timeouts.
func (u user) shell(t *testing.T, dir, script string) string {
	t.Helper()
	return shell(t, dir, `renice -n 10 -p $$ > /dev/null; export "$@"; `+script, u.env...)
}

// newModule creates a module with the given files, by name, and adds Holdfast to it as the README says. It returns its directory.
func (u user) newModule(t *testing.T, files map[string]string) string {
	t.Helper()
	dir := t.TempDir()
	for name, text := range files {
		check(t, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o666))
	}

	u.shell(t, dir, "go mod init example.com/service && go get "+modulePath+"/client && go mod tidy")
	return dir
}

// programOf returns the first complete Go program in a page of the documentation.
func programOf(t *testing.T, page string) string {
	t.Helper()
	_, rest, found := strings.Cut(read(t, filepath.Join(repository, page)), "```go\npackage main\n")
	code, _, closed := strings.Cut(rest, "```")
	if !found || !closed {
		t.Fatalf("%s has no program", page)
	}
	return "package main\n" + code
}

var readyLine = regexp.MustCompile(`(?i)grpc\W+(127\.0\.0\.1:\d+)`)

// startDev runs "holdfast dev" until the test ends, and returns its gRPC address.
func startDev(t *testing.T, binary string) string {
	cmd := exec.CommandContext(t.Context(), binary, "dev", "--data", t.TempDir(), "--grpc", "127.0.0.1:0", "--http", "127.0.0.1:0")
	stdout, err := cmd.StdoutPipe()
	check(t, err)
	check(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Wait() }) // the context has killed it

	for lines := bufio.NewScanner(stdout); lines.Scan(); {
		if match := readyLine.FindStringSubmatch(lines.Text()); match != nil {
			return match[1]
		}
	}

	t.Fatal("holdfast dev exited before it was ready")
	return ""
}

// A replace directive, a file that a module archive omits, or a dependency that only our go.mod pins can break users of the module
// while every test inside it passes.
func TestModuleWorksFromOutside(t *testing.T) {
	releasePath(t, "") // skips the test outside make test-release, because it compiles the whole server
	u := newUser(t)
	binary := filepath.Join(u.bin, "holdfast")

	u.shell(t, t.TempDir(), "go install "+modulePath+"/cmd/holdfast@"+moduleVersion)
	if got := run(t, binary, "version"); !strings.Contains(got, moduleVersion) {
		t.Errorf("the installed binary prints %q, want its version", got)
	}

	t.Run("the program in the README", func(t *testing.T) {
		program := strings.ReplaceAll(programOf(t, "README.md"), "127.0.0.1:7400", startDev(t, binary))
		dir := u.newModule(t, map[string]string{"main.go": program})
		if got := u.shell(t, dir, "go run ."); got != "true <nil>\ntrue <nil>\n" {
			t.Errorf("got %q, want an allowed check and an applied change", got)
		}

		// go.sum covers what the program links, and what go mod tidy has downloaded for it.
		for _, heavy := range []string{"github.com/hashicorp/raft", "github.com/cockroachdb/pebble"} {
			if strings.Contains(read(t, dir+"/go.sum"), heavy) {
				t.Errorf("a program that imports only the SDK needs %s", heavy)
			}
		}
	})

	t.Run("a service with tests", func(t *testing.T) {
		files := make(map[string]string)
		for _, path := range glob(t, repository+"/examples/signup/*.go") {
			files[filepath.Base(path)] = read(t, path)
		}

		if got := u.shell(t, u.newModule(t, files), "go test -vet=off -v ."); !strings.Contains(got, "--- PASS") {
			t.Errorf("no test has run:\n%s", got)
		}
	})

	t.Run("an embedded node", func(t *testing.T) {
		dir := u.newModule(t, map[string]string{"main.go": programOf(t, "docs/embedding.md")})
		if got := u.shell(t, dir, "go build -o service . && ./service && ./service"); got != "run 1\nrun 2\n" {
			t.Errorf("got %q, want a counter that survives the restart", got)
		}
	})
}
