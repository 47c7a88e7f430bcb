package install

import (
	"debug/buildinfo"
	"debug/elf"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
)

const deploy = "../../deploy/"

// releasePath returns the path of a file that "make release" produced. It skips the test if HOLDFAST_DIST is not set.
func releasePath(t *testing.T, name string) string {
	t.Helper()
	dir := os.Getenv("HOLDFAST_DIST")
	if dir == "" {
		t.Skip("HOLDFAST_DIST is not set: run make test-release")
	}
	return filepath.Join(dir, name)
}

func binaryPath(t *testing.T) string { return releasePath(t, "linux_"+runtime.GOARCH+"/holdfast") }

func requireTools(t *testing.T, tools ...string) {
	t.Helper()
	for _, tool := range tools {
		if _, err := exec.LookPath(tool); err != nil {
			skipOrFail(t, tool+" is not installed")
		}
	}
}

// skipOrFail skips the test because a prerequisite is missing, or fails it if HOLDFAST_REQUIRE_TOOLS is set. It duplicates
// testenv.SkipMissing, because this module tests only released files and does not depend on the main module.
func skipOrFail(t *testing.T, why string) {
	t.Helper()
	if os.Getenv("HOLDFAST_REQUIRE_TOOLS") != "" {
		t.Fatal(why + ", and HOLDFAST_REQUIRE_TOOLS is set")
	}
	t.Skip(why)
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// run returns the standard output of a command that must succeed.
func run(t *testing.T, args ...string) string {
	t.Helper()
	var stderr strings.Builder
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%q: %v\n%s%s", args, err, out, &stderr)
	}
	return string(out)
}

func shell(t *testing.T, dir, script string, args ...string) string {
	t.Helper()
	return run(t, append([]string{"env", "-C", dir, "sh", "-exc", script, "sh"}, args...)...)
}

func read(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	check(t, err)
	return string(text)
}

func glob(t *testing.T, pattern string) []string {
	t.Helper()
	files, err := filepath.Glob(pattern)
	if len(files) == 0 {
		t.Fatalf("no file matches %s: %v", pattern, err)
	}
	return files
}

func TestLinuxBinariesAreStatic(t *testing.T) {
	for _, path := range glob(t, releasePath(t, "linux_*/holdfast")) {
		f, err := elf.Open(path)
		check(t, err)
		if f.Section(".interp") != nil {
			t.Errorf("%s needs a dynamic loader", path)
		}
		check(t, f.Close())
	}
}

func TestEveryPackageHasChecksum(t *testing.T) {
	out := shell(t, releasePath(t, "."), "LC_ALL=C sha256sum --strict -c SHA256SUMS")
	if got, want := strings.Count(out, ": OK"), len(glob(t, releasePath(t, "holdfast*"))); got != want {
		t.Errorf("got %d checksums, want %d", got, want)
	}
}

func TestArchivesContainBinaryAndNotices(t *testing.T) {
	t.Parallel()
	for _, archive := range glob(t, releasePath(t, "*.tar.gz")) {
		dir := t.TempDir()
		run(t, "tar", "-xzf", archive, "-C", dir, "holdfast", "NOTICES.txt", "CHANGELOG.md")
		info, err := buildinfo.ReadFile(dir + "/holdfast")
		check(t, err)

		for _, s := range info.Settings {
			if (s.Key == "GOOS" || s.Key == "GOARCH") && !strings.Contains(filepath.Base(archive), "_"+s.Value) {
				t.Errorf("%s contains a binary built for %s", archive, s.Value)
			}
		}

		notices := read(t, dir+"/NOTICES.txt")
		for _, m := range info.Deps {
			if m.Replace != nil {
				m = m.Replace
			}
			if !strings.Contains(notices, "== "+m.Path+"@"+m.Version+"\n\n---- ") {
				t.Errorf("%s has no notice of %s@%s", archive, m.Path, m.Version)
			}
		}
	}
}

func TestDebianPackageInstallsRunsAndKeepsData(t *testing.T) {
	t.Parallel()
	requireTools(t, "dpkg", "dpkg-deb", "useradd")
	n := newNetwork(t)

	// dpkg works in a directory of its own, and the package's scripts see a private /etc and /run.
	n.shell(t.TempDir(), `
		mkdir -p root/var/lib/dpkg root/var/lib/holdfast etc
		cp /etc/passwd /etc/group etc
		mount --bind etc /etc
		mount -t tmpfs none /run
		dpkg="dpkg --root=$PWD/root --log=/dev/null --force-script-chrootless --force-depends"
		$dpkg --install "$1"
		id holdfast
		echo 'bootstrap: true' >> root/etc/holdfast/holdfast.yaml
		$dpkg --install "$1" # an upgrade keeps the settings

		$(sed -n 's|^ExecStart=| |p' root/usr/lib/systemd/system/holdfast.service | sed 's| /| root/|g') > out &
		until grep -qs hfk_ out; do kill -0 $!; sleep 0.2; done
		kill $!
		wait $!

		$dpkg --purge holdfast
		test ! -e root/usr/bin/holdfast
		test -e root/var/lib/holdfast/node.json`, glob(t, releasePath(t, "*_"+runtime.GOARCH+".deb"))[0])
}

func TestSystemdUnitIsValid(t *testing.T) {
	requireTools(t, "systemd-analyze")
	dir := t.TempDir()
	unit := strings.Replace(read(t, deploy+"holdfast.service"), "/usr/bin/holdfast", binaryPath(t), 1)

	check(t, os.WriteFile(dir+"/holdfast.service", []byte(unit), 0o644))
	if out := shell(t, dir, "systemd-analyze verify ./holdfast.service 2>&1"); strings.Contains(out, "holdfast.service") {
		t.Errorf("systemd-analyze verify printed warnings:\n%s", out)
	}
}
