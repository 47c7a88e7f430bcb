package sessions

import (
	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/security/keyfile"
)

func newKeys(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "keys",
		Short: "Manage the keys that encrypt session data: create, rotate, list",
		Long: `keys creates and changes key files. It does not need a running cluster. Pass the same file to all nodes with
--session-keys; they read it when they start. Keep a copy of the file away from the data: if a key is lost, everything
that it encrypted is lost, too.`,
		Example: `  holdfast session keys create keys.json
  holdfast session keys list keys.json`,
	}

	cmd.AddCommand(keyfile.Commands(c, "holdfast session keys", `rotate adds a key to the file and uses it for all new data. The old keys stay in the file to decrypt older data.

Every node must have a key before any node encrypts with it. To rotate the key of a running cluster with several nodes:
  1. Run rotate --prepare, which adds the new key for decryption only.
  2. Copy the file to all nodes and restart them one by one.
  3. Run rotate, copy the file to all nodes again, and restart them one by one.`)...)
	return cmd
}
