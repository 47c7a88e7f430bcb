package clients

import (
	"context"
	"crypto/rand"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/internal/testenv"
)

// adminKey is the admin key of the nodes that redisFlags configures.
var adminKey = "hfk_" + strings.Repeat("0123456789abcdef", 4)

// redisFlags returns the flags of a node whose Redis listener requires a key. The test's own requests for the status need none.
func redisFlags(t *testing.T) []string {
	dir := t.TempDir()
	keyFile := filepath.Join(dir, "admin-key")
	secretFile := filepath.Join(dir, "join-secret")
	must(t, os.WriteFile(keyFile, []byte(adminKey), 0o600))
	must(t, os.WriteFile(secretFile, []byte(strings.Repeat("5e", 32)), 0o600))
	return []string{"--redis", anyPort, "--auth", "--anonymous", "read:cluster", "--admin-key-file", keyFile, "--join-secret-file", secretFile}
}

// createRedisKey returns a new API key that may only read and write key-value entries.
func createRedisKey(t *testing.T, at *node) string {
	var key []byte
	eventually(t, "create a key", func() (err error) {
		name := "web-" + strings.ToLower(rand.Text()) // a failed attempt may have taken its name
		cmd := exec.CommandContext(t.Context(), at.Cmd.Path, "key", "create", name, "--grant", "write:kv", "--addr", at.GRPC)
		cmd.Env = append(os.Environ(), "HOLDFAST_API_KEY="+adminKey)
		cmd.Stderr = t.Output()
		key, err = cmd.Output()
		return err
	})
	return strings.TrimSpace(string(key))
}

// appSession is a session whose login an application has acknowledged.
type appSession struct {
	cookies []*http.Cookie
	user    string // empty after an acknowledged logout
}

// appVisitor sends requests to one application, and records what the application has acknowledged.
type appVisitor struct {
	redisApp
	rounds atomic.Int64 // completed without an error

	sessions     []appSession
	counts       []int // the results of the acknowledged increments
	failedCounts int   // increments with an unknown outcome
	failures     []error
}

// visit is one round: it increments the counter, and logs in two users, of whom the second logs out again.
func (v *appVisitor) visit(ctx context.Context) error {
	if err := v.increment(ctx); err != nil {
		return err
	}

	user := rand.Text()
	_, cookies, err := v.post(ctx, "/login?user="+user, nil)
	if err != nil {
		return err
	}
	v.sessions = append(v.sessions, appSession{cookies: cookies, user: user})

	if _, cookies, err = v.post(ctx, "/login?user=leaving", nil); err != nil {
		return err
	}
	if _, _, err := v.post(ctx, "/logout", cookies); err != nil {
		return err
	}
	v.sessions = append(v.sessions, appSession{cookies: cookies})
	return nil
}

func (v *appVisitor) increment(ctx context.Context) error {
	body, _, err := v.post(ctx, "/count", nil)
	if err != nil {
		v.failedCounts++
		return err
	}

	count, _ := strconv.Atoi(body) // checkCounts reports the 0 of a body that is not a number
	v.counts = append(v.counts, count)
	return nil
}

// visitDuring calls fault while all visitors send requests. Each of them completes several rounds before the fault, and after it.
func visitDuring(t *testing.T, visitors []*appVisitor, fault func()) {
	var stopping atomic.Bool
	var work sync.WaitGroup
	defer work.Wait()
	defer stopping.Store(true)

	for _, v := range visitors {
		work.Go(func() {
			for !stopping.Load() {
				if err := v.visit(t.Context()); err != nil {
					v.failures = append(v.failures, err)
					time.Sleep(100 * time.Millisecond)
					continue
				}
				v.rounds.Add(1)
			}
		})
	}

	awaitRounds := func() {
		const rounds = 3
		for _, v := range visitors {
			want := v.rounds.Load() + rounds
			eventually(t, "visit "+v.name, func() error {
				if got := v.rounds.Load(); got < want {
					return fmt.Errorf("completed %d rounds, want %d", got, want)
				}
				return nil
			})
		}
	}

	awaitRounds()
	fault()
	awaitRounds()
}

// checkSessions presents the cookies of every session again, including those that a logout has told the browser to delete.
func (v *appVisitor) checkSessions(t *testing.T) {
	for i, session := range v.sessions {
		// Django reports a failed read as an anonymous user, so a wrong result is retried like an error. A lost write stays lost.
		eventually(t, fmt.Sprint("read session ", i), func() error {
			user, _, err := v.post(t.Context(), "/user", session.cookies)
			if err != nil {
				return err
			}
			if user != session.user {
				return fmt.Errorf("got the user %q, want %q", user, session.user)
			}
			return nil
		})
	}
}

// checkCounts checks that no acknowledged increment was lost, and that each took effect once. The exceptions are failed increments,
// which may have taken effect, and the one that a client may resend each time that its connection breaks.
func (v *appVisitor) checkCounts(t *testing.T, brokenConnections int) {
	eventually(t, "increment once more", func() error { return v.increment(t.Context()) })

	last := 0
	for _, count := range v.counts {
		if count <= last {
			t.Fatalf("the counter went from %d to %d", last, count)
		}
		last = count
	}

	if most := len(v.counts) + v.failedCounts + brokenConnections; last > most {
		t.Errorf("got the count %d after %d acknowledged and %d failed increments, want at most %d", last, len(v.counts), v.failedCounts, most)
	}
}

func TestRedisClientsKeepSessionsAndCountsThroughLeaderKills(t *testing.T) {
	nodes := startCluster(t, redisFlags(t)...)
	key := createRedisKey(t, nodes[0])

	nodes = leaderFirst(t, nodes)
	balancer := startBalancer(t, nodes[0].Addr(t, "redis"), nodes[1].Addr(t, "redis"))
	var visitors []*appVisitor
	for _, app := range startRedisApps(t, "redis://:"+key+"@"+balancer) {
		visitors = append(visitors, &appVisitor{redisApp: app})
	}

	// The first kill breaks the clients' connections. The node returns with another Redis port, so the clients stay with a follower,
	// which must hide the second kill from them.
	leader := leaderFirst(t, nodes)[0]
	visitDuring(t, visitors, leader.Kill)
	leader.startAgain(t)
	awaitHealth(t, leader, len(nodes))
	visitDuring(t, visitors, leaderFirst(t, nodes)[0].Kill)

	for _, v := range visitors {
		t.Run(v.name, func(t *testing.T) {
			t.Logf("%d sessions, %d increments; failed requests: %v", len(v.sessions), len(v.counts), v.failures)
			v.checkSessions(t)
			v.checkCounts(t, 1)
			eventually(t, "check the other calls", func() error {
				_, _, err := v.post(t.Context(), "/other", nil)
				return err
			})
		})
	}

	t.Run("redis-cli and redis-benchmark", func(t *testing.T) { useRedisTools(t, balancer, key) })
}

func useRedisTools(t *testing.T, addr, key string) {
	// tool returns the output of a program. A busy machine can cause an election, which the tools do not always survive.
	tool := func(program string, args ...string) (string, error) {
		testenv.RequireBinary(t, program)
		cmd := exec.CommandContext(t.Context(), program, slices.Concat([]string{"-p", fmt.Sprint(portOf(addr))}, args)...)
		out, err := cmd.CombinedOutput()
		if err != nil {
			return "", fmt.Errorf("%s: %w: %s", program, err, out)
		}
		return string(out), nil
	}

	expectOutput := func(want, program string, args ...string) {
		t.Helper()
		eventually(t, "run "+program, func() error {
			got, err := tool(program, args...)
			if err != nil {
				return err
			}
			if !strings.Contains(got, want) {
				return fmt.Errorf("got %q, want %q in it", got, want)
			}
			return nil
		})
	}

	expectOutput("NOAUTH", "redis-cli", "GET", "greeting")
	expectOutput("WRONGPASS", "redis-cli", "-a", key+"x", "GET", "greeting")

	t.Setenv("REDISCLI_AUTH", key)
	expectOutput("OK\n", "redis-cli", "-n", "3", "SET", "greeting", "hello")
	expectOutput("hello\n", "redis-cli", "-n", "3", "-3", "GET", "greeting")
	expectOutput("greeting\n", "redis-cli", "-n", "3", "--scan", "--pattern", "gr*")

	// redis-benchmark exits at the first error reply.
	expectOutput(`"MSET (10 keys)"`, "redis-benchmark", "-a", key, "--csv", "-t", "ping,set,get,incr,mset", "-n", "400", "-c", "10", "-P", "4", "-r", "100")
}
