package main

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/security/keyfile"
	"github.com/holdfastdb/holdfast/node/datadir"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt/keyring"
	"github.com/holdfastdb/holdfast/storage/crypt"
)

// Intervals at which a node reloads the key ring. A key command is run less often than a key file is read, because the command may
// call a paid service such as a KMS.
const keyFileReloadInterval, keyCommandReloadInterval = 5 * time.Second, time.Minute

// keysetVariable is the environment variable that contains the key ring itself. There is no such flag, because other users can see
// command lines.
const keysetVariable = envPrefix + "ENCRYPTION_KEYSET"

// ringSource says where the key ring of the data directory comes from.
type ringSource struct{ file, command, keyset string }

func (s *ringSource) add(f *pflag.FlagSet) {
	f.StringVar(&s.file, "encryption-keys", "", "file with the key ring that encrypts the data directory; see holdfast encryption")
	f.StringVar(&s.command, "encryption-keys-command", "", "shell command that prints that key ring, for example from a KMS")
}

func (s *ringSource) given() bool { return *s != ringSource{} }

func (s *ringSource) load(ctx context.Context) (ring *keyring.Ring, err error) {
	var name string
	// Each case matches only if no other source is set.
	switch *s {
	case ringSource{file: s.file}:
		name = "--encryption-keys"
		ring, err = keyring.Read(s.file)
		keyring.Sync(s.file) // fsync, so that a power loss cannot lose a key that is about to encrypt data
	case ringSource{command: s.command}:
		if ring, err = keyring.Run(ctx, s.command); err != nil { // not a usage error: the next attempt may succeed
			return nil, fmt.Errorf("--encryption-keys-command: %w", err)
		}
	case ringSource{keyset: s.keyset}:
		name = keysetVariable
		ring, err = keyring.Parse([]byte(s.keyset))
	default:
		return nil, cli.UsageErrorf("use only one of --encryption-keys, --encryption-keys-command and %s", keysetVariable)
	}

	if err != nil {
		return nil, cli.UsageErrorf("%s: %w", name, err)
	}
	return ring, nil
}

// loadOffline returns the ring for a command that reads a data directory, or nil if no ring is configured by a flag or an environment
// variable.
func (s *ringSource) loadOffline(ctx context.Context) (crypt.Ring, error) {
	if !s.given() {
		*s = ringSource{os.Getenv(envPrefix + "ENCRYPTION_KEYS"), os.Getenv(envPrefix + "ENCRYPTION_KEYS_COMMAND"), os.Getenv(keysetVariable)}
	}
	if !s.given() {
		return nil, nil
	}
	return s.load(ctx)
}

// encryption returns the encryption settings for the node's data directory.
func (c *serverConfig) encryption() (e datadir.Encryption) {
	switch {
	case !c.ring.given():
		return e
	case c.ring.file != "":
		e.Reload = keyFileReloadInterval
	case c.ring.command != "":
		e.Reload = keyCommandReloadInterval
	}

	sessions, _ := c.sessionRing() // c.keys reports any error
	e.Ring = func(ctx context.Context) (crypt.Ring, error) {
		ring, err := c.ring.load(ctx)
		if err != nil {
			return nil, err
		}

		for _, k := range ring.Keys() {
			if sessions != nil && sessions.Has(k.ID) {
				return nil, cli.UsageErrorf("encryption key %d is also a session key, so removing it after a rotation would lose session data: "+
					"keep --session-keys as it is, and create another ring with holdfast encryption create", k.ID)
			}
		}
		return ring, nil
	}

	return e
}

func newEncryption(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "encryption",
		Short: "Manage the keys that encrypt data directories: create, rotate, list, status, remove",
		Long: `encryption creates and changes the key ring for --encryption-keys. It works on files and needs no running cluster.
Keep the ring, and a copy of it, away from the data: without the ring, the data cannot be read.`,
		Example: `  holdfast encryption create keys.json
  holdfast encryption status --data /var/lib/holdfast`,
	}

	cmd.AddCommand(keyfile.Commands(c, "holdfast encryption", `rotate adds a key to the file and makes it the one that encrypts. Nodes that read the file change to the new key within
seconds, without a restart, and then need no other key. Check that with status before you remove the old key.

To make a copy of the new key before a node depends on it, run rotate --prepare, copy the file, and run rotate.`)...)

	cmd.AddCommand(newEncryptionStatus(c), newEncryptionRemove(c))
	return cmd
}

func newEncryptionStatus(c *cli.CLI) *cobra.Command {
	var data string
	cmd := &cobra.Command{
		Use:     "status",
		Short:   "Show which key a data directory needs",
		Long:    "status shows whether a data directory is encrypted, and the only key of the ring that it needs. The node may be running.",
		Example: "  holdfast encryption status --data /var/lib/holdfast",
		Args:    cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			s, err := datadir.StoredEncryption(data)
			if err != nil {
				return err
			}

			state := "plain"
			key := "-"

			if s.Encrypted {
				state, key = "encrypted", fmt.Sprint(s.RingKey)
				if !s.Complete {
					state = "converting"
				}
			}

			t := &cli.Table{Header: []string{"state", "needs key"}}
			t.Add(state, key)

			return c.PrintValue(struct {
				State string `json:"state"`
				Key   uint32 `json:"key,omitempty"`
			}{state, s.RingKey}, t)
		},
	}

	cmd.Flags().StringVar(&data, "data", "./holdfast-data", "data directory of the node")
	return cmd
}

func newEncryptionRemove(c *cli.CLI) *cobra.Command {
	var dirs []string
	var force bool
	cmd := &cobra.Command{
		Use:   "remove FILE KEY",
		Short: "Remove an old key from a key file",
		Long: `remove deletes a key from the file, unless a data directory given with --data still needs it. It cannot check other
machines, or copies of a directory from before the rotation. Never use it on the file of --session-keys.`,
		Example: "  holdfast encryption remove keys.json 2716334190 --data /var/lib/holdfast",
		Args:    cobra.ExactArgs(2),
		RunE: func(_ *cobra.Command, args []string) error {
			id, err := strconv.ParseUint(args[1], 10, 32)
			if err != nil {
				return cli.UsageErrorf("key %q: use a number from holdfast encryption list", args[1])
			}
			if len(dirs) == 0 && !force {
				return cli.UsageErrorf("name the data directories that use this file with --data, or add --force if you have checked that none needs the key")
			}

			return keyfile.Change(c, args[0], func(ring *keyring.Ring) (*keyring.Ring, error) {
				for _, dir := range dirs {
					switch s, err := datadir.StoredEncryption(dir); {
					case err != nil:
						return nil, err
					case !s.Encrypted || !ring.Has(s.RingKey):
						return nil, fmt.Errorf("%s is not encrypted with a key of %s: check both paths", dir, args[0])
					case s.RingKey == uint32(id):
						return nil, fmt.Errorf("%s still needs key %d: rotate the ring, and wait until the node has loaded it", dir, id)
					}
				}
				return ring.Remove(uint32(id))
			})
		},
	}

	cmd.Flags().StringArrayVar(&dirs, "data", nil, "data directory that must not need the key; may be repeated")
	cmd.Flags().BoolVar(&force, "force", false, "allow removing the key without --data")
	return cmd
}
