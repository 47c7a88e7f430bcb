package cli

import "github.com/spf13/cobra"

// RefuseEmpty returns an error if one of the named flags was given as "". It is for flags that narrow what a command
// changes, so that a shell variable without a value does not make it change everything.
func RefuseEmpty(cmd *cobra.Command, names ...string) error {
	for _, name := range names {
		f := cmd.Flags().Lookup(name)
		empty := f.Changed && f.Value.String() == ""
		if request, is := f.Value.(*field); is { // it shows no value
			empty = request.empty
		}
		if empty {
			return UsageErrorf("--%s is empty: give it a value, or leave it out", name)
		}
	}
	return nil
}
