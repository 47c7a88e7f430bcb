package main

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/spf13/cobra"
)

func TestSettingsReportOriginAndRedactSecrets(t *testing.T) {
	file := filepath.Join(t.TempDir(), "holdfast.yaml")
	if err := os.WriteFile(file, []byte("name: c\nzone: c\nshards: 7\noidc_jwks: https://ann:secret@example.com\n"), 0o600); err != nil {
		t.Fatal(err)
	}

	cfg := &serverConfig{}
	cmd := &cobra.Command{}
	cfg.flags(cmd.Flags())
	if err := cmd.ParseFlags([]string{"--name", "a", "--config", file, "--encryption-keys-command", "vault --token secret"}); err != nil {
		t.Fatal(err)
	}

	if err := cfg.load(cmd, func(name string) (string, bool) { return "b", name == "HOLDFAST_ZONE" || name == "HOLDFAST_NAME" }); err != nil {
		t.Fatal(err)
	}

	got := make(map[string]string)
	for _, s := range cfg.monitor.Settings {
		got[s.Name] = s.Value + " " + s.Origin
	}

	for name, want := range map[string]string{
		"name": "a flag", "zone": "b environment", "shards": "7 file", "replicas": "3 default",
		"encryption-keys-command": "(hidden) flag", "oidc-jwks": "(hidden) file",
	} {
		if got[name] != want {
			t.Errorf("--%s: got %q, want %q", name, got[name], want)
		}
	}
}
