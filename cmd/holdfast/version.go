package main

import (
	"log/slog"
	buildinfo "runtime/debug"

	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/fsm"
)

// version describes the build.
type version struct {
	Version  string `json:"version"`
	Commit   string `json:"commit"`
	Modified bool   `json:"modified"` // whether the build included uncommitted changes
	Go       string `json:"go"`
	Level    int    `json:"feature_level"`
}

func buildVersion() version {
	v := version{Version: "unknown", Commit: "unknown", Level: fsm.Level}
	info, ok := buildinfo.ReadBuildInfo()
	if !ok {
		return v
	}

	v.Version = info.Main.Version
	v.Go = info.GoVersion

	for _, s := range info.Settings {
		switch s.Key {
		case "vcs.revision":
			v.Commit = s.Value
		case "vcs.modified":
			v.Modified = s.Value == "true"
		}
	}
	return v
}

// logVersion writes the first line of a node's log.
func logVersion(logger *slog.Logger) {
	v := buildVersion()
	logger.Info("starting holdfast", "version", v.Version, "commit", v.Commit, "feature_level", v.Level, "go", v.Go)
}

func newVersion(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use: "version", Short: "Print the version, the commit and the Go version of this binary", Example: "  holdfast version\n  holdfast version -o json", Args: cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			v := buildVersion()
			return c.PrintValue(v, cli.TextTable("holdfast "+v.Version, "commit "+v.Commit, v.Go))
		},
	}
}
