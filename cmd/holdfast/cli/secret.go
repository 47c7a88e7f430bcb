package cli

import (
	"os"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// SecretsFromFiles replaces each of the given flags, in the subcommands of parent, with a --NAME-file flag that reads the value from a
// file. A subcommand may have at most one of these flags.
func SecretsFromFiles(parent *cobra.Command, names ...string) {
	for _, sub := range parent.Commands() {
		for _, name := range names {
			if f := sub.Flags().Lookup(name); f != nil {
				replaceWithFileFlag(sub, f)
			}
		}
	}
}

// replaceWithFileFlag hides a flag and offers --NAME-file instead, because other users of a machine can read command lines.
func replaceWithFileFlag(cmd *cobra.Command, f *pflag.Flag) {
	f.Hidden = true
	name := f.Name + "-file"
	path := cmd.Flags().String(name, "", f.Usage)
	cmd.PreRunE = func(*cobra.Command, []string) error {
		if !cmd.Flags().Changed(name) {
			return nil
		}

		b, err := os.ReadFile(*path)
		if err != nil {
			return UsageErrorf("--%s: %w", name, err)
		}

		text := strings.TrimSpace(string(b))
		if text == "" {
			return UsageErrorf("--%s: %s is empty", name, *path)
		}
		return f.Value.Set(text)
	}
}
