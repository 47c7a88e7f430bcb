package chaos

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/cluster-tests/check/roundtrip"
	"github.com/holdfastdb/holdfast/internal/testenv"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

const (
	// targetMemory is the --memory setting of the attacked node, in MiB. It is the default in a 1 GiB container.
	targetMemory = 256
	// memoryBound is the documented maximum resident memory for that setting, in MiB; see docs/operations/capacity.md.
	memoryBound = 2*targetMemory + 384

	attackConnections = 64
	attackTime        = 2 * time.Second
)

// One tenant sends requests that are cheap to send and expensive to serve. The node must stay within its documented memory
// bound and keep serving another tenant. The same must hold for attacks without a credential, and with each kind of public
// credential.
func TestMaliciousClientCannotExhaustMemoryOrStarveOtherTenants(t *testing.T) {
	testenv.Slow(t)
	if _, err := os.Stat("/proc/self/status"); err != nil {
		t.Skip("needs Linux to read the memory of a process")
	}
	if spec := os.Getenv(attackVariable); spec != "" {
		runAttacker(t, strings.SplitN(spec, " ", 5))
		return
	}
	n := startTarget(t)
	shop := n.asTenant(t, "shop")
	seedLargeResponses(t, shop)
	shop.public = publishSite(t, n)
	bank := newBystander(t, n)

	var latencies []time.Duration
	tenantAttacks := attacks(t)
	for i, a := range append(tenantAttacks, publicAttacks()...) {
		ctx, cancel := context.WithTimeout(t.Context(), attackTime)
		attacker := startAttacker(t, a, shop)

		var slowest time.Duration
		for ctx.Err() == nil {
			took, err := bank.work(t.Context())
			if isPublic := i >= len(tenantAttacks); err == nil && isPublic {
				var more []time.Duration
				more, err = bank.largeWork(t.Context())
				took = append(took, more...)
			}

			if err != nil {
				t.Errorf("%s: another tenant: %v", a.name, err)
				break
			}
			slowest, latencies = max(slowest, slices.Max(took)), append(latencies, took...)
		}

		if err := attacker.Wait(); err != nil {
			t.Fatalf("%s: the attacker: %v", a.name, err)
		}

		cancel()
		peak := n.peakMemory(t)
		t.Logf("%-48s peak so far %4d MiB, slowest call of the other tenant %v", a.name, peak, slowest.Round(time.Millisecond))
		if peak > memoryBound {
			t.Fatalf("%s: the node has used %d MiB, want at most %d", a.name, peak, memoryBound)
		}
	}
	slices.Sort(latencies)
	p99 := latencies[len(latencies)*99/100]
	t.Logf("%d calls of the other tenant, p99 %v", len(latencies), p99.Round(time.Millisecond))
	if p99 >= time.Second {
		t.Errorf("the p99 of the other tenant is %v, want less than a second", p99)
	}

	// Whatever the node has accepted from the attackers must be restorable.
	rows, err := roundtrip.Check(t.Context(), n.sdk(t).Conn(), nil)
	if err != nil {
		t.Error(err)
	}
	t.Logf("%d rows were backed up and restored", len(rows))
}

// attackVariable is the environment variable that turns the test binary into an attacker. Its value contains the addresses,
// the key and the name of the attack.
const attackVariable = "HOLDFAST_TEST_ATTACK"

// publicVariable is the environment variable that carries the attacker's publicAccess.
const publicVariable = "HOLDFAST_TEST_PUBLIC"

// startAttacker runs an attack in a separate process, so that it does not slow down the other tenant's SDK.
func startAttacker(t *testing.T, a attack, n target) *exec.Cmd {
	cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$")
	cmd.Env = append(os.Environ(), attackVariable+"="+strings.Join([]string{n.http, n.grpc, n.beanstalk, n.key, a.name}, " "))
	public, _ := json.Marshal(n.public) // cannot fail with these types
	cmd.Env = append(cmd.Env, publicVariable+"="+string(public))

	cmd.Stderr = os.Stderr
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	return cmd
}

// runAttacker runs in the process that startAttacker starts.
func runAttacker(t *testing.T, spec []string) {
	n := target{http: spec[0], grpc: spec[1], beanstalk: spec[2], key: spec[3]}
	if err := json.Unmarshal([]byte(os.Getenv(publicVariable)), &n.public); err != nil {
		t.Fatal(err)
	}

	all := append(attacks(t), publicAttacks()...)
	a := all[slices.IndexFunc(all, func(a attack) bool { return a.name == spec[4] })]
	ctx, cancel := context.WithTimeout(t.Context(), attackTime)
	defer cancel()
	var running sync.WaitGroup
	for range attackConnections {
		running.Go(func() { a.run(ctx, n) })
	}
	running.Wait()
}

// target holds the addresses of the attacked node, and the credentials with which one client calls it.
type target struct {
	pid                   int
	http, grpc, beanstalk string
	key                   string
	public                publicAccess
}

// startTarget starts a single node with authentication and all listeners enabled, and returns a target with the admin key.
func startTarget(t *testing.T) target {
	binaryPath, err := binary()
	if err != nil {
		t.Fatal(err)
	}

	n, dir := target{key: "hfk_" + strings.Repeat("0123456789abcdef", 4)}, t.TempDir()
	keyFile := filepath.Join(dir, "admin.key")
	if err := os.WriteFile(keyFile, []byte(n.key), 0o600); err != nil {
		t.Fatal(err)
	}

	cmd := exec.CommandContext(t.Context(), binaryPath, "dev", "--data", filepath.Join(dir, "data"), "--http", "127.0.0.1:0", "--grpc", "127.0.0.1:0",
		"--beanstalk", "127.0.0.1:0", "--beanstalk-key-file", keyFile,
		"--public", "127.0.0.1:0", "--sqs", "127.0.0.1:0", "--trusted-proxies", "127.0.0.1",
		"--auth", "--admin-key-file", keyFile, "--shards", "1", "--memory", fmt.Sprint(targetMemory, "MiB"))
	cmd.Env = append(os.Environ(), "GOGC=") // the Makefile sets GOGC for the compiler, and the node must not inherit it

	p := testproc.MustStart(t, cmd)
	n.pid = p.PID()
	n.http = p.Addr(t, "http")
	n.grpc = p.Addr(t, "grpc")
	n.beanstalk = p.Addr(t, "beanstalk")
	n.public = publicAccess{Addr: p.Addr(t, "public"), SQS: p.Addr(t, "sqs")}

	testproc.Eventually(t, "wait until the admin key is stored", func() error {
		_, err := n.send(t.Context(), http.DefaultClient, "GET", "whoami", nil)
		return err
	})
	return n
}

// peakMemory returns the node's peak resident memory in MiB.
func (n target) peakMemory(t *testing.T) int {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", n.pid)) // if the process has exited, the match below fails
	found := regexp.MustCompile(`VmHWM:\s+(\d+) kB`).FindSubmatch(status)
	if found == nil {
		t.Fatal("the node's process has exited")
	}

	kib, _ := strconv.Atoi(string(found[1]))
	return kib >> 10
}

// send makes a REST request and returns the start of the response. It returns an error unless the request succeeds.
func (n target) send(ctx context.Context, c *http.Client, method, path string, body []byte) ([]byte, error) {
	if !strings.HasPrefix(path, "/") {
		path = "/api/v1/" + path
	}

	req, err := http.NewRequestWithContext(ctx, method, "http://"+n.http+path, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}

	req.Header.Set("Authorization", "Bearer "+n.key)
	resp, err := c.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()

	bodyPrefix, err := io.ReadAll(io.LimitReader(resp.Body, 4<<10))
	if err == nil {
		_, err = io.Copy(io.Discard, resp.Body)
	}
	if err == nil && resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s %s: %s %s", method, path, resp.Status, bodyPrefix)
	}
	return bodyPrefix, err
}

// mustSend makes a REST request and returns the start of the response. It fails the test on an error.
func (n target) mustSend(t *testing.T, method, path, body string) []byte {
	t.Helper()
	resp, err := n.send(t.Context(), http.DefaultClient, method, path, []byte(body))
	if err != nil {
		t.Fatal(err)
	}
	return resp
}

func (n target) sdk(t *testing.T) *client.Client {
	c, err := client.Dial(t.Context(), client.Config{Addrs: []string{n.grpc}, APIKey: n.key})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() }) // the node may be gone already
	return c
}

// asTenant creates an API key for the tenant and returns a copy of n that uses this key.
func (n target) asTenant(t *testing.T, tenant string) target {
	var created struct{ Secret string }
	if err := json.Unmarshal(n.mustSend(t, "POST", "keys", fmt.Sprintf(`{"name": %q, "grants": ["admin:*:%s/*"]}`, tenant, tenant)), &created); err != nil {
		t.Fatal(err)
	}
	n.key = created.Secret
	return n
}

// bystander is a second tenant. It makes ordinary calls through the SDK during the attacks.
type bystander struct {
	*client.Client
	flagKilled   bool
	rest         target
	downloadPath string // REST path of a 2 MiB file
}

func newBystander(t *testing.T, admin target) *bystander {
	bank := admin.asTenant(t, "bank")
	bank.mustSend(t, "POST", "policies", `{"name": "bank/api", "rate_limit": 1000000, "time_window": 1}`)
	bank.mustSend(t, "PUT", "flags/bank/cart", `{"state": "ENABLED", "variants": {"on": true, "off": false}, "defaultVariant": "on"}`)
	bank.mustSend(t, "PUT", "spaces/bank%2Fdocs", "{}")
	downloadPath := bank.stringField(t, "file_id", "POST", "spaces/bank%2Fdocs/files", noise(2<<20))
	return &bystander{Client: bank.sdk(t), rest: bank, downloadPath: "files/" + downloadPath + "/content"}
}

// work performs a rate-limit check, a login and a logout, and toggles a kill switch. It returns the latency of each call.
func (b *bystander) work(ctx context.Context) (latencies []time.Duration, _ error) {
	var tokens sessions.Tokens
	for i, call := range []func() error{
		func() error {
			_, err := b.Limits().Check(ctx, limits.Request{Client: "bank/ann", Policies: []string{"bank/api"}})
			return err
		},
		func() (err error) {
			tokens, err = b.Sessions().Create(ctx, "bank/ann", nil)
			return err
		},
		func() error {
			_, err := b.Sessions().Logout(ctx, tokens.Token, nil)
			return err
		},
		func() (err error) {
			if f := b.Flags().Set("bank", nil); b.flagKilled {
				_, err = f.LiftKill(ctx, "cart", nil)
			} else {
				_, err = f.Kill(ctx, "cart", nil)
			}
			b.flagKilled = !b.flagKilled
			return err
		},
	} {
		begin := time.Now()
		if err := call(); err != nil {
			return nil, fmt.Errorf("call %d: %w", i+1, err)
		}
		latencies = append(latencies, time.Since(begin))
	}

	return latencies, nil
}
