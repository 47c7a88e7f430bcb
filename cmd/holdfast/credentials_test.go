package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/rpc/security/keys"
)

func TestPrintedAdminKeyManagesKeysAndCanBeReplaced(t *testing.T) {
	data := t.TempDir()
	addr := ""

	// start runs holdfast dev. It returns the line after the ready line, which has the admin key on the first start.
	start := func(flags ...string) (string, func() int) {
		stdout, stderr, stop := shell.Start(t, append([]string{"dev", "--auth", "--shards", "1", "--grpc", "127.0.0.1:0", "--http", "127.0.0.1:0", "--data", data}, flags...)...)
		go discard(stderr)
		stdout.Scan()
		_, addr, _ = strings.Cut(stdout.Text(), "grpc=")
		stdout.Scan()

		line := stdout.Text()
		go discard(stdout)
		return line, stop
	}
	save := func(key string) string {
		path := filepath.Join(t.TempDir(), "key")
		if err := os.WriteFile(path, []byte(key), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	runWithKey := func(file, line, want string) string {
		out, errs, _ := shell.RunAt(t.Context(), addr, append(strings.Fields(line), "--api-key-file", file)...)
		if !strings.Contains(out+errs, want) {
			t.Errorf("%s: got %q, want %q in it", line, out+errs, want)
		}
		return out
	}

	line, stop := start()
	admin := save(line[strings.LastIndex(line, " ")+1:])
	old := save(runWithKey(admin, "key create shop --role write --scope flags:shop/* --expires-in 90d", "hfk_"))
	runWithKey(old, "key whoami", "write:flags:shop/*")
	runWithKey(old, "key create more --grant read:flags:shop/*", "admin:keys")
	shop := save(runWithKey(admin, "key rotate shop --overlap 0", "hfk_"))
	runWithKey(admin, "key revoke admin", "last admin key")
	stop()

	recovered := save(keys.Generate())
	line, stop = start("--admin-key-file", recovered)
	defer stop()
	if line != "" {
		t.Errorf("the second start printed %q, want no key", line)
	}
	runWithKey(recovered, "key revoke admin", "Revoked admin")
	runWithKey(recovered, "key list", "revoked")
	runWithKey(shop, "key whoami", "key:shop")
	runWithKey(old, "key whoami", "not accepted")
	runWithKey(admin, "key whoami", "not accepted")
}

func TestIncompleteCredentialFlagsAreRejected(t *testing.T) {
	shell.CheckExit(t, cli.ExitUsage, map[string]string{
		"key create a":                                                     "--grant",
		"key create a --scope flags":                                       "--role",
		"dev --admin-key-file main.go":                                     "hexadecimal",
		"dev --oidc-issuer https://a --oidc-grant a=read":                  "an audience",
		"dev --oidc-issuer http://a --oidc-audience a --oidc-grant a=read": "use https",
		"dev --oidc-issuer https://a --oidc-audience a --oidc-grant admin": "VALUE=GRANT",
	})
}

// The join secret gives access to all data, so it must not appear on standard output, which service managers save in their logs.
func TestStartDoesNotPrintJoinSecret(t *testing.T) {
	const line = "start --bootstrap --auth --shards 1 --grpc 127.0.0.1:0 --http 127.0.0.1:0 --peer 127.0.0.1:0 --gossip 127.0.0.1:0 --data"
	data := t.TempDir()
	printed := ""
	stdout, stderr, stop := shell.Start(t, append(strings.Fields(line), data)...)
	defer stop()

	go discard(stderr)
	for !strings.Contains(printed, "hfk_") && stdout.Scan() { // the admin key comes last
		printed += stdout.Text()
	}

	if secret := shell.Must(t, "debug", "join-secret", "--data", data); strings.Contains(printed, strings.TrimSpace(secret)) {
		t.Errorf("got %q, want no join secret", printed)
	}
}
