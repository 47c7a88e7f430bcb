package datadir

import (
	"bytes"
	"errors"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/storage/durable/privatefile"
)

func TestIdentityFileIsPinned(t *testing.T) {
	fs := vfs.NewMem()
	want := identity{NodeID: strings.Repeat("ab", 16), ClusterID: strings.Repeat("cd", 16), RaftLog: logPebble, Key: "key"}
	if err := want.save(fs, ""); err != nil {
		t.Fatal(err)
	}

	f, err := fs.Open(identityFile)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()

	b := make([]byte, 1000)
	n, _ := f.Read(b)

	// Other versions must be able to read what this version writes, and the other way round.
	if pinned, err := os.ReadFile("testdata/node.json.golden"); string(b[:n]) != string(pinned) {
		t.Errorf("wrote\n%s\nwant\n%s (%v)", b[:n], pinned, err)
	}

	got, found, err := loadIdentity(fs, "")
	if err != nil || !found || got != want {
		t.Errorf("read %+v, %v, %v", got, found, err)
	}
}

func TestADamagedIdentityIsRejected(t *testing.T) {
	good, err := os.ReadFile("testdata/node.json.golden")
	if err != nil {
		t.Fatal(err)
	}

	want, err := parseIdentity(good)
	if err != nil {
		t.Fatal(err)
	}

	before := regexp.MustCompile(`,\s*"checksum": "[0-9a-f]+"`).ReplaceAll(good, nil)
	if got, err := parseIdentity(before); !errors.Is(err, errNoChecksum) {
		t.Errorf("without a checksum: got %+v, %v; want %v", got, err, errNoChecksum)
	}

	later := bytes.Replace(before, []byte("{"), []byte(`{"new_field": 7, `), 1)
	if sum, err := checksumOf(later); err != nil || sum == "" {
		t.Fatal(err)
	} else if got, err := parseIdentity(bytes.Replace(later, []byte("{"), []byte(`{"checksum": "`+sum+`", `), 1)); err != nil || got != want {
		t.Errorf("identity file of a later version: got %+v, %v; want it accepted", got, err)
	}

	for name, text := range map[string]string{
		"empty": "", "cut off": string(good[:len(good)/2]), "another node": strings.Replace(string(good), "abab", "abac", 1),
		"another cluster": strings.Replace(string(good), "cdcd", "cdce", 1), "another log": strings.Replace(string(good), "pebble", "boltdb", 1),
		"a short id": `{"node_id": "ab"}`,
	} {
		fs := vfs.NewMem()
		if err := privatefile.Write(fs, identityFile, strings.NewReader(text)); err != nil {
			t.Fatal(err)
		}
		if id, _, err := loadIdentity(fs, ""); err == nil || !strings.Contains(err.Error(), "is damaged") || strings.Contains(err.Error(), "%!") {
			t.Errorf("%s: %+v, %v", name, id, err)
		}
	}
}

// Parent directories that had to be created must survive, too.
func TestTheDataDirectorySurvivesAPowerCut(t *testing.T) {
	for _, dir := range []string{"data", "srv/holdfast/data"} {
		disk := vfs.NewCrashableMem()
		if err := makeDir(disk, dir); err != nil {
			t.Fatal(err)
		}

		id := identity{NodeID: NewID(), ClusterID: NewID()}
		if err := id.save(disk, dir); err != nil {
			t.Fatal(err)
		}

		found, ok, err := loadIdentity(disk.CrashClone(vfs.CrashCloneCfg{}), dir)
		if err != nil || !ok || found != id {
			t.Errorf("in %s: %+v, %v, %v", dir, found, ok, err)
		}
	}
}
