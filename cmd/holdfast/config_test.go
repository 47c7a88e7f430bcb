package main

import (
	"bytes"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// loadConfig builds a server configuration from flags, environment variables and the content of a YAML file.
func loadConfig(t *testing.T, args []string, env map[string]string, file string) (*serverConfig, error) {
	t.Helper()
	var c serverConfig
	cmd := &cobra.Command{}

	c.flags(cmd.Flags())
	if file != "" {
		path := filepath.Join(t.TempDir(), "holdfast.yaml")
		if err := os.WriteFile(path, []byte(file), 0o600); err != nil {
			t.Fatal(err)
		}
		args = append(args, "--config", path)
	}

	if err := cmd.ParseFlags(args); err != nil {
		t.Fatal(err)
	}
	return &c, c.load(cmd, func(k string) (string, bool) { v, ok := env[k]; return v, ok })
}

func TestConfigPrecedenceIsFlagsThenEnvironmentThenFile(t *testing.T) {
	c, err := loadConfig(t,
		[]string{"--name", "flag"},
		map[string]string{"HOLDFAST_NAME": "env", "HOLDFAST_RAFT_LOG": "boltdb", "HOLDFAST_JOIN": "a:1,b:2"},
		"name: file\nraft_log: pebble\nzone: z1\nshards: 16\nbootstrap: true\n")
	if err != nil {
		t.Fatal(err)
	}
	if c.name != "flag" || c.raftLog != "boltdb" || c.zone != "z1" || c.shards != 16 || !c.bootstrap || len(c.join) != 2 {
		t.Errorf("got %+v, want each setting from its highest-priority source", c)
	}
}

func TestNodesCompareAccessControlSettings(t *testing.T) {
	sharedSettings := func(flags string) string {
		c, err := loadConfig(t, strings.Fields(flags), nil, "")
		if err != nil {
			t.Fatal(err)
		}
		return fmt.Sprint(c.sharedSettings)
	}

	for _, flags := range []string{
		"--oidc-grant ops=admin", "--oidc-claim sub", "--oidc-person-claim email", "--oidc-jwks https://id.example/keys", "--oidc-client-id console",
		"--auth", "--anonymous read:cluster", "--trusted-proxies 10.0.0.0/8", "--ofrep-origins *",
	} {
		if sharedSettings(flags) == sharedSettings("") {
			t.Errorf("%s does not differ from the default", flags)
		}
	}

	one := sharedSettings("--oidc-grant a=admin --oidc-grant b=read --anonymous read:cluster,read:flags")
	other := sharedSettings("--oidc-grant b=read --oidc-grant a=admin --anonymous read:flags,read:cluster")
	if one != other {
		t.Errorf("settings that differ only in list order compare as different:\n%s\n%s", one, other)
	}
}

func TestConfigErrorsMentionTheSetting(t *testing.T) {
	for name, tt := range map[string]struct {
		env  map[string]string
		file string
		want string
	}{
		"unknown key":    {file: "nmae: x\n", want: `unknown key "nmae"`},
		"bad value":      {file: "shards: many\n", want: `key "shards"`},
		"bad variable":   {env: map[string]string{"HOLDFAST_REPLICAS": "x"}, want: "--replicas"},
		"nested config":  {file: "config: other.yaml\n", want: `unknown key "config"`},
		"not a mapping":  {file: "- a\n- b\n", want: "cannot"},
		"a bad duration": {file: "heartbeat: fast\n", want: `key "heartbeat"`},
		"list for a key": {file: "join: [a:1, 'b:2']\nshards: [1, 2]\n", want: `key "shards"`},
	} {
		_, err := loadConfig(t, nil, tt.env, tt.file)
		if err == nil || !strings.Contains(err.Error(), tt.want) || cli.ExitCode(err) != cli.ExitUsage {
			t.Errorf("%s: got %v, want a usage error that names the setting", name, err)
		}
	}
}

func TestYAMLKeyWithoutValueIsIgnored(t *testing.T) {
	c, err := loadConfig(t, nil, nil, "zone:\nshards: ~\nname: n2\n")
	if err != nil || c.zone != "" || c.shards != 2 || c.name != "n2" {
		t.Errorf("got %+v, %v; want the defaults for keys without a value", c, err)
	}
}

func TestTimingSettings(t *testing.T) {
	c, err := loadConfig(t, []string{"--heartbeat", "300ms"}, map[string]string{"HOLDFAST_TRAILING_ENTRIES": "64"}, "heartbeat: 2s\n")
	if err != nil || c.check() != nil {
		t.Fatal(err, c.check())
	}

	if p := c.processConfig(slog.New(slog.DiscardHandler)); p.Node.Timing.Heartbeat != 300*time.Millisecond || p.Node.TrailingEntries != 64 {
		t.Errorf("got timing %v and %d trailing entries, want a heartbeat of 300ms and 64", p.Node.Timing, p.Node.TrailingEntries)
	}

	for flag, want := range map[string]time.Duration{"5m": 5 * time.Minute, "2s": 2 * time.Second, "0": -1} {
		c, err := loadConfig(t, []string{"--checksum-interval", flag}, nil, "")
		if err != nil || c.check() != nil || c.timing().Checksum != want {
			t.Errorf("--checksum-interval %s: %v, %v, %v", flag, c.timing().Checksum, err, c.check())
		}
	}

	for _, flag := range []string{"--heartbeat=1ms", "--heartbeat=2m", "--trailing-entries=0", "--checksum-interval=1ms"} {
		if c, err := loadConfig(t, []string{flag}, nil, ""); err != nil || cli.ExitCode(c.check()) != cli.ExitUsage {
			t.Errorf("%s: load() = %v, check() = %v; want a usage error from check", flag, err, c.check())
		}
	}
}

func TestHostNamesAreSetFromYAML(t *testing.T) {
	c, err := loadConfig(t, nil, nil, "host: [db.example, db]\n")
	if err != nil || c.check() != nil {
		t.Fatal(err, c.check())
	}

	if got := c.processConfig(slog.New(slog.DiscardHandler)).Hosts; !slices.Equal(got, []string{"db.example", "db"}) {
		t.Errorf("got hosts %q, want db.example and db", got)
	}
}

func TestFlagsWithoutEffectOnExistingClusterAreLogged(t *testing.T) {
	existing := &catalog.Topology{Cluster: catalog.Cluster{Replicas: 3}, Shards: append(make([]catalog.Shard, 8), catalog.Shard{Parent: 1})}
	for _, tt := range []struct {
		args     []string
		file     string
		wantText []string
	}{
		{nil, "", nil},
		{[]string{"--shards", "8", "--replicas", "3"}, "", nil},
		{[]string{"--shards", "16"}, "", []string{"--shards has no effect", "flag=16", "cluster=9"}},
		{nil, "replicas: 5\n", []string{"--replicas has no effect", "flag=5", "cluster=3"}},
	} {
		c, err := loadConfig(t, tt.args, nil, tt.file)
		if err != nil {
			t.Fatal(err)
		}

		var log bytes.Buffer
		c.warnBootstrapOnlyFlags(existing, slog.New(slog.NewTextHandler(&log, nil)))

		for _, words := range tt.wantText {
			if !strings.Contains(log.String(), words) {
				t.Errorf("%v %s: %q is missing in %q", tt.args, tt.file, words, log.String())
			}
		}

		if len(tt.wantText) == 0 && log.Len() > 0 {
			t.Errorf("%v: got the log %s, want no warning", tt.args, log.String())
		}
	}
}

// FuzzConfigFile checks that every file results in a configuration or a usage error, but never in a panic.
func FuzzConfigFile(f *testing.F) {
	f.Add("name: n2\ndata: /var/lib/holdfast\njoin: [10.0.0.1:7402]\nzone: b\nraft_log: pebble\n")
	f.Add("shards: 3\n")
	f.Add("- a\n")

	f.Fuzz(func(t *testing.T, file string) {
		if _, err := loadConfig(t, nil, nil, file); err != nil && cli.ExitCode(err) != cli.ExitUsage {
			t.Errorf("%q: exit code %d: %v", file, cli.ExitCode(err), err)
		}
	})
}

func TestSessionKeysComeFromOneSource(t *testing.T) {
	path := filepath.Join(t.TempDir(), "keys.json")
	shell.Must(t, "session", "keys", "create", path)
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}

	for name, tt := range map[string]struct {
		env      map[string]string
		file     string
		keys     bool
		wantText string
	}{
		"none":            {},
		"file":            {env: map[string]string{"HOLDFAST_SESSION_KEYS": path}, keys: true},
		"YAML":            {file: "session_keys: " + path + "\n", keys: true},
		"keyset":          {env: map[string]string{"HOLDFAST_SESSION_KEYSET": string(text)}, keys: true},
		"both":            {env: map[string]string{"HOLDFAST_SESSION_KEYS": path, "HOLDFAST_SESSION_KEYSET": string(text)}, wantText: "use one of them"},
		"a broken keyset": {env: map[string]string{"HOLDFAST_SESSION_KEYSET": string(text[:50])}, wantText: "HOLDFAST_SESSION_KEYSET"},
	} {
		c, err := loadConfig(t, nil, tt.env, tt.file)
		if err != nil {
			t.Fatal(err)
		}

		err = c.check()
		keys, keysErr := c.keys()
		if err == nil {
			err = keysErr
		}
		if (tt.wantText == "" && (err != nil || (keys != nil) != tt.keys)) || (tt.wantText != "" && (cli.ExitCode(err) != cli.ExitUsage || !strings.Contains(err.Error(), tt.wantText))) {
			t.Errorf("%s: unexpected result: keys %v, error %v", name, keys, err)
		}
	}
}

func TestOriginsMustMatchBrowserFormat(t *testing.T) {
	for origin, valid := range map[string]bool{
		"*": true, "http://localhost:3000": true, "app.example": false, "https://app.example/": false, "https://*.example": false,
	} {
		c, err := loadConfig(t, []string{"--ofrep-origins", origin}, nil, "")
		if err != nil {
			t.Fatal(err)
		}
		if err := c.check(); (err == nil) != valid {
			t.Errorf("%s: got error %v, want valid %v", origin, err, valid)
		}
	}
}
