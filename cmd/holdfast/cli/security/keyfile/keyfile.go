// Package keyfile has the commands that manage key ring files.
package keyfile

import (
	"errors"
	"fmt"
	"io/fs"

	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt/keyring"
)

// Commands returns the subcommands create, rotate and list. parent is the path of their parent command, such as "holdfast encryption",
// for use in examples. rotateHelp is the long help text of rotate.
func Commands(c *cli.CLI, parent, rotateHelp string) []*cobra.Command {
	return []*cobra.Command{newCreate(c, parent), newRotate(c, parent, rotateHelp), newList(c, parent)}
}

// Change applies change to the key ring in the file at path, writes the result back, and prints the id and use of each key.
func Change(c *cli.CLI, path string, change func(*keyring.Ring) (*keyring.Ring, error)) error {
	ring, err := keyring.Read(path)
	if err == nil {
		ring, err = change(ring)
	}
	if err == nil {
		err = ring.Replace(path)
	}
	return printKeys(c, ring, err)
}

func newCreate(c *cli.CLI, parent string) *cobra.Command {
	return &cobra.Command{
		Use: "create FILE", Short: "Create a key file with one new key", Example: "  " + parent + " create keys.json", Args: cobra.ExactArgs(1),
		RunE: func(_ *cobra.Command, args []string) error {
			ring, err := keyring.New()
			if err == nil {
				err = ring.Create(args[0])
			}
			return printKeys(c, ring, err)
		},
	}
}

func newRotate(c *cli.CLI, parent, help string) *cobra.Command {
	var prepare bool
	cmd := &cobra.Command{
		Use:     "rotate FILE",
		Short:   "Add a new key for encryption; the old keys remain for decryption",
		Long:    help,
		Example: "  " + parent + " rotate keys.json\n  " + parent + " rotate keys.json --prepare",
		Args:    cobra.ExactArgs(1),
		RunE: func(_ *cobra.Command, args []string) error {
			if prepare {
				return Change(c, args[0], (*keyring.Ring).Prepare)
			}
			return Change(c, args[0], (*keyring.Ring).Rotate)
		},
	}

	cmd.Flags().BoolVar(&prepare, "prepare", false, "add the new key for decryption only; the next rotate uses it for encryption")
	return cmd
}

func newList(c *cli.CLI, parent string) *cobra.Command {
	return &cobra.Command{
		Use: "list FILE", Short: "List the ids of the keys in a file and what they are used for", Example: "  " + parent + " list keys.json", Args: cobra.ExactArgs(1),
		RunE: func(_ *cobra.Command, args []string) error {
			ring, err := keyring.Read(args[0])
			return printKeys(c, ring, err)
		},
	}
}

// keysError turns err into a usage error if the key file is missing, already exists, is invalid or has the wrong permissions.
func keysError(err error) error {
	for _, target := range []error{fs.ErrNotExist, fs.ErrExist, fs.ErrPermission, keyring.ErrExposed, keyring.ErrInvalid} {
		if errors.Is(err, target) {
			return cli.UsageErrorf("%w", err)
		}
	}
	return err
}

// printKeys prints the id and use of each key in ring, or fails if err, the result of reading or writing the ring, is not nil.
func printKeys(c *cli.CLI, ring *keyring.Ring, err error) error {
	if err != nil {
		return keysError(err)
	}

	type key struct {
		ID  uint32 `json:"id"`
		Use string `json:"use"`
	}

	list := []key{}
	t := &cli.Table{Header: []string{"key", "use"}}
	for _, k := range ring.Keys() {
		use := "reads"
		switch {
		case k.Primary:
			use = "encrypts and reads"
		case !k.Enabled:
			use = "off"
		}

		list = append(list, key{k.ID, use})
		t.Add(fmt.Sprint(k.ID), use)
	}

	return c.PrintValue(map[string][]key{"keys": list}, t)
}
