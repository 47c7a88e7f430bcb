package cli

import (
	"cmp"
	"errors"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// AliasFlags adds aliases for some of a command's flags. names maps each alias to the flag's real name.
func AliasFlags(cmd *cobra.Command, names map[string]string) {
	previous := cmd.Flags().GetNormalizeFunc()
	cmd.Flags().SetNormalizeFunc(func(f *pflag.FlagSet, name string) pflag.NormalizedName {
		return previous(f, cmp.Or(names[name], name))
	})
}

// acceptSynonyms adds aliases for flags whose API fields are named differently across data types, such as --from and --since. If a
// command defines exactly one flag from a list of synonyms, the other names in the list become aliases for that flag.
func acceptSynonyms(cmd *cobra.Command) {
	for _, group := range [][]string{
		{"zone", "time-zone", "timezone"}, {"revision", "expected-revision"}, {"ttl", "expires-in"}, {"from", "start", "since"}, {"to", "end", "until"},
	} {
		var defined []string
		for _, name := range group {
			if cmd.Flags().Lookup(name) != nil {
				defined = append(defined, name)
			}
		}

		if len(defined) != 1 {
			continue
		}

		names := make(map[string]string)
		for _, name := range group {
			names[name] = defined[0]
		}
		AliasFlags(cmd, names)
	}

	for _, sub := range cmd.Commands() {
		acceptSynonyms(sub)
	}
}

// ArgOrFlag returns an argument validator for a command whose only argument is an alternative to the named flag. If the argument is
// given, the validator sets the flag to it.
func ArgOrFlag(flag string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		switch {
		case len(args) == 0:
			return nil
		case cmd.Flags().Changed(flag):
			return errors.New("give either the argument or --" + flag)
		}
		return cmp.Or(cobra.ExactArgs(1)(cmd, args), cmd.Flags().Set(flag, args[0]))
	}
}
