package process_test

import (
	"bytes"
	"context"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/status"

	sessionspb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
	"github.com/holdfastdb/holdfast/node"
	"github.com/holdfastdb/holdfast/node/process"
	"github.com/holdfastdb/holdfast/node/shard"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt/keyring"
)

// logBuffer collects the log of a node.
type logBuffer struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (logs *logBuffer) Write(b []byte) (int, error) {
	logs.mu.Lock()
	defer logs.mu.Unlock()
	return logs.text.Write(b)
}

// withNode starts a node with a data directory, calls f, and stops the node.
func withNode(t *testing.T, dir string, keys fieldcrypt.AEAD, logs *logBuffer, f func(ctx context.Context, cl *client.Client)) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()

	p, err := process.Start(ctx, process.Config{
		GRPC: "127.0.0.1:0", HTTP: "127.0.0.1:0", Peer: "127.0.0.1:0", Keys: keys,
		Node: node.Config{
			Name: "n1", Dir: dir, Gossip: "127.0.0.1:0", Shards: 2, Replicas: 1, Bootstrap: true,
			Timing: shard.Timing{Heartbeat: 250 * time.Millisecond, Commit: 50 * time.Millisecond},
			Logger: slog.New(slog.NewTextHandler(logs, &slog.HandlerOptions{Level: slog.LevelDebug})),
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := p.Close(ctx); err != nil {
			t.Error(err)
		}
	}()

	if err := p.WaitReady(ctx); err != nil {
		t.Fatal(err)
	}

	cl, err := client.Dial(ctx, client.Config{Addrs: []string{p.GRPCAddr()}})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = cl.Close() }()
	f(ctx, cl)
}

// filesContaining returns the files in a directory that contain a text.
func filesContaining(t *testing.T, dir string, text []byte) (list []string) {
	t.Helper()
	err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}

		b, err := os.ReadFile(path)
		if bytes.Contains(b, text) {
			list = append(list, path)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}

	return list
}

func newKeys(t *testing.T) (*keyring.Ring, fieldcrypt.AEAD) {
	t.Helper()
	ring, err := keyring.New()
	if err != nil {
		t.Fatal(err)
	}
	return ring, aead(t, ring)
}

func aead(t *testing.T, ring *keyring.Ring) fieldcrypt.AEAD {
	t.Helper()
	a, err := ring.AEAD()
	if err != nil {
		t.Fatal(err)
	}
	return a
}

// With encryption keys, no file may contain session data in plain text. Without keys, the same search must find all of the
// data, which shows that the search works. Token secrets must not be found in either case.
func TestSessionDataIsEncryptedOnDisk(t *testing.T) {
	canaries := map[string]string{
		"user":             "canary-user-Zk3vQ8sLw2",
		"ip":               "203.0.113.77",
		"device":           "canary-device-Hf9rT1xNe5",
		"device later":     "canary-device-Jm6bC4yGa7",
		"attribute":        "canary-attribute-Pd2wK8uVo3",
		"attribute's name": "canary-name-Rb5nX0qSi9",
		"attribute later":  "canary-attribute-Ty7zF3hMc1",
		"login":            "canary-login-Lg4jE6dWp8",
		"service":          "canary-service-Ux1aB9vKf2",
		"impersonator":     "canary-impersonator-Cs8oI5tYq0",
		"saved session":    "canary-saved-Nw3gD7lRz6",
	}

	_, keys := newKeys(t)
	for name, tt := range map[string]struct {
		keys  fieldcrypt.AEAD
		found bool
	}{"with keys": {keys, false}, "without": {nil, true}} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			logs := &logBuffer{}
			secrets := make(map[string][]byte)
			withNode(t, dir, tt.keys, logs, func(ctx context.Context, cl *client.Client) {
				api := cl.Sessions()
				tokens, err := api.Create(ctx, canaries["user"], &sessions.CreateOptions{
					Type: sessions.API, IP: canaries["ip"], Device: map[string]any{"fingerprint": canaries["device"]},
					Attributes: map[string]any{canaries["attribute's name"]: canaries["attribute"]}, RememberMe: true,
					Login: canaries["login"], Service: canaries["service"], Impersonator: canaries["impersonator"],
				})
				if err != nil {
					t.Fatal(err)
				}

				if _, err := api.UpdateAttributes(ctx, tokens.SessionID, map[string]any{"later": canaries["attribute later"]}, nil); err != nil {
					t.Fatal(err)
				}
				if err := api.PutSaved(ctx, sessions.KeyOf("a token"), []byte(canaries["saved session"]), time.Now().Add(time.Hour)); err != nil {
					t.Fatal(err)
				}

				// Validating the token from another device flags the session as suspicious, which stores that device too.
				for flagged := false; !flagged; {
					v, err := api.Validate(ctx, tokens.Token, &sessions.ValidateOptions{Device: map[string]any{"fingerprint": canaries["device later"]}})
					if err != nil || !v.Valid {
						t.Fatal(v, err)
					}
					flagged = v.Session.Flagged
				}

				access, err := sessiontoken.Parse(tokens.Token, sessiontoken.Access, sessiontoken.Cluster{})
				if err != nil {
					t.Fatal(err)
				}

				refresh, err := sessiontoken.Parse(tokens.RefreshToken, sessiontoken.Refresh, sessiontoken.Cluster{})
				if err != nil {
					t.Fatal(err)
				}

				secrets["access token"], secrets["refresh token"], secrets["family"] = access.Secret[:], refresh.Secret[:], refresh.Family[:]
				secrets["access token's text"], secrets["refresh token's text"] = []byte(tokens.Token[20:]), []byte(tokens.RefreshToken[20:])
			})

			for what, text := range canaries {
				found := strings.Join(filesContaining(t, dir, []byte(text)), " ")
				inLog := strings.Contains(found, "/raft/")
				inState := strings.Contains(found, "/state/")
				replaced := what == "device" || what == "attribute" // the old value may no longer be in the state
				if (tt.found && (!inLog || (!inState && !replaced))) || (!tt.found && found != "") {
					t.Errorf("got the %s in files %q, want found %v", what, found, tt.found)
				}
				if strings.Contains(logs.text.String(), text) {
					t.Errorf("the %s is in the log output", what)
				}
			}

			for what, secret := range secrets {
				if found := filesContaining(t, dir, secret); len(found) > 0 || bytes.Contains(logs.text.Bytes(), secret) {
					t.Errorf("the %s is in files %q or in the log output", what, found)
				}
			}
		})
	}
}

func TestMissingKeysAreReported(t *testing.T) {
	dir := t.TempDir()
	logs := &logBuffer{}
	ring, keys := newKeys(t)
	rotated, err := ring.Rotate()
	if err != nil {
		t.Fatal(err)
	}

	var tokens sessions.Tokens
	withNode(t, dir, keys, logs, func(ctx context.Context, cl *client.Client) {
		if tokens, err = cl.Sessions().Create(ctx, "ann", nil); err != nil {
			t.Fatal(err)
		}
	})

	_, others := newKeys(t)
	for name, wrong := range map[string]fieldcrypt.AEAD{"other keys": others, "no keys": nil} {
		withNode(t, dir, wrong, logs, func(ctx context.Context, cl *client.Client) {
			_, err := sessionspb.NewSessionsClient(cl.Conn()).Validate(ctx, &sessionspb.ValidateSessionRequest{Token: tokens.Token})
			if !strings.Contains(status.Convert(err).Message(), "configure the same keys on all nodes") {
				t.Errorf("with %s: got error %v, want one about the keys", name, err)
			}
		})
	}

	withNode(t, dir, aead(t, rotated), logs, func(ctx context.Context, cl *client.Client) {
		if v, err := cl.Sessions().Validate(ctx, tokens.Token, nil); err != nil || !v.Valid || v.Session.UserID != "ann" {
			t.Errorf("after a rotation of keys: got %+v, error %v; want a valid session", v, err)
		}
		if _, err := cl.Sessions().Create(ctx, "ann", nil); err != nil {
			t.Error(err)
		}
	})

	// Revoking sessions needs no key.
	withNode(t, dir, nil, logs, func(ctx context.Context, cl *client.Client) {
		if n, err := cl.Sessions().RevokeUser(ctx, "ann", nil); err != nil || n != 2 {
			t.Errorf("revoke without keys: got %d sessions, error %v; want 2", n, err)
		}
	})
}
