package main

import (
	"log/slog"
	"strings"
	"testing"

	"github.com/spf13/pflag"
)

func TestSuspiciousSettingsLogWarning(t *testing.T) {
	for _, c := range []struct{ flags, variable, want string }{
		{"", "HOLDFAST_ENCRYPTION_KEY=ring.json", "variable=HOLDFAST_ENCRYPTION_KEY"},
		{"", "HOLDFAST_ENCRYPTION_KEYS=ring.json", ""},
		{"", "HOLDFAST_API_KEY=secret", ""},
		{"", "HOLDFAST_PORT_7400_TCP=tcp://192.0.2.1:7400", ""},
		{"--memory 900000GiB", "", "--memory"},
		{"--data d1 --backup-dir d1/backups", "", "--backup-dir is inside --data"},
		{"--data d1 --backup-dir d1-backups", "", ""},
	} {
		cfg := new(serverConfig)
		flags := pflag.NewFlagSet("", pflag.ContinueOnError)
		cfg.flags(flags)
		if err := flags.Parse(strings.Fields(c.flags)); err != nil {
			t.Fatal(err)
		}

		var log strings.Builder
		cfg.warnMistakes(flags, []string{c.variable}, slog.New(slog.NewTextHandler(&log, nil)))
		if got := log.String(); !strings.Contains(got, c.want) || (got == "") != (c.want == "") || strings.Contains(got, "ring.json") {
			t.Errorf("%s%s: got the log %q, want %q", c.flags, c.variable, got, c.want)
		}
	}
}

func TestSecondYAMLDocumentIsRejected(t *testing.T) {
	for text, valid := range map[string]bool{"": true, "---\nzone: a\n": true, "zone: a\n---\n": true, "zone: a\n---\nauth: true\n": false} {
		flags := pflag.NewFlagSet("", pflag.ContinueOnError)
		new(serverConfig).flags(flags)
		if err := setFromYAML(flags, []byte(text)); (err == nil) != valid {
			t.Errorf("%q: got %v, want valid %v", text, err, valid)
		}
	}
}
