package sessions

import (
	"bufio"
	"bytes"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt/keyring"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/sessions/notices"
)

const webhookKey = "a key of 24 bytes or more"

// hooks is an encrypted test cluster with in-memory webhook receivers. The host in a receiver's URL is the receiver's name.
type hooks struct {
	*testCluster
	status func(host string, e notices.Ended) int // 0 means no response

	mu       sync.Mutex
	accepted map[string]int // by "host user reason"
}

// withWebhooks runs test in a synctest bubble. status chooses the receiver's HTTP status for each delivery.
func withWebhooks(t *testing.T, status func(string, notices.Ended) int, test func(*testing.T, *hooks)) {
	synctest.Test(t, func(t *testing.T) {
		ring, err := keyring.New()
		if err != nil {
			t.Fatal(err)
		}

		keys, err := ring.AEAD()
		if err != nil {
			t.Fatal(err)
		}

		h := &hooks{testCluster: &testCluster{t: t}, status: status, accepted: make(map[string]int)}
		own := Type
		own.Open = func(env serve.Env) (_ *serve.Service, err error) {
			if h.sessions, err = open(env); err != nil {
				return nil, err
			}

			env.Dial = func(context.Context, string, string) (net.Conn, error) {
				near, far := net.Pipe()
				go h.serve(far)
				return near, nil
			}
			return h.sessions.withNotices(env)
		}

		h.Cluster = servetest.New(t, keys, own)
		defer h.Close()
		h.SessionsClient = pb.NewSessionsClient(h.Conn)
		test(t, h)
	})
}

// serve acts as a receiver on conn: it verifies each webhook's signature and counts the accepted deliveries.
func (h *hooks) serve(conn net.Conn) {
	defer conn.Close()
	for in := bufio.NewReader(conn); ; {
		r, err := http.ReadRequest(in)
		if err != nil {
			return
		}

		body, _ := io.ReadAll(r.Body)
		var m struct{ Data notices.Ended }
		if json.Unmarshal(body, &m) != nil {
			return
		}

		id := r.Header.Get("webhook-id")
		mac := hmac.New(sha256.New, []byte(webhookKey))
		fmt.Fprintf(mac, "%s.%s.%s", id, r.Header.Get("webhook-timestamp"), body)
		if id != "end_"+m.Data.SessionID || r.Header.Get("webhook-signature") != "v1,"+base64.StdEncoding.EncodeToString(mac.Sum(nil)) {
			h.t.Errorf("wrong id or signature in %v for %s", r.Header, body)
		}

		status := h.status(r.Host, m.Data)
		if status == http.StatusOK {
			h.mu.Lock()
			h.accepted[r.Host+" "+m.Data.UserID+" "+m.Data.Reason]++
			h.mu.Unlock()
		}

		if status != 0 {
			fmt.Fprintf(conn, "HTTP/1.1 %d X\r\nContent-Length: 0\r\n\r\n", status)
		}
	}
}

// must sends a REST request and returns the decoded response. Any status other than 200 fails the test.
func (h *hooks) must(method, path, body string) map[string]any {
	h.t.Helper()
	status, resp := h.REST(method, "/api/v1/"+path, body)
	if status != http.StatusOK {
		h.t.Errorf("%s %s: %d %v", method, path, status, resp)
	}
	return resp
}

// put creates a webhook receiver. more holds additional JSON fields, each with a leading comma.
func (h *hooks) put(name, more string) {
	h.t.Helper()
	h.must("PUT", "logout-receivers/"+name, fmt.Sprintf(`{"url":"http://%s/","secret":"whsec_%s"%s}`, name, base64.StdEncoding.EncodeToString([]byte(webhookKey)), more))
}

func (h *hooks) logInAndOut(user string, edit ...func(*pb.CreateSessionRequest)) {
	h.must("POST", "sessions/logout", fmt.Sprintf(`{"token":%q}`, h.login(user, edit...).Token))
}

// expect waits for d, and checks the back-channel logouts that were accepted since the last call.
func (h *hooks) expect(d time.Duration, list ...string) {
	h.t.Helper()
	time.Sleep(d)
	synctest.Wait()

	want := make(map[string]int)
	for _, n := range list {
		want[n]++
	}

	h.mu.Lock()
	defer h.mu.Unlock()

	if !maps.Equal(h.accepted, want) {
		h.t.Errorf("got the notices %v, want %v", h.accepted, want)
	}

	clear(h.accepted)
}

func (h *hooks) receivers() []any { return h.must("GET", "logout-receivers", "")["receivers"].([]any) }

func acceptAll(string, notices.Ended) int { return http.StatusOK }

func TestReceiversFilterByReasonAndService(t *testing.T) {
	withWebhooks(t, acceptAll, func(t *testing.T, h *hooks) {
		h.logInAndOut("early")
		h.put("all", "")
		h.put("some", `,"reasons":["erased","idle"]`)
		h.put("wiki", `,"service":"wiki"`)
		h.logInAndOut("ann", func(req *pb.CreateSessionRequest) { req.Service = "wiki" })
		h.expect(2*time.Second, "all ann logged_out", "wiki ann logged_out")
		h.login("bob")
		h.must("DELETE", "users/bob/sessions", "")

		h.login("cy")
		if _, err := h.EraseUser(t.Context(), &pb.EraseUserRequest{UserId: "cy"}); err != nil {
			t.Fatal(err)
		}

		h.login("di")
		h.must("POST", "sessions", `{"user_id":"di","max_sessions":1,"on_limit":"evict_oldest"}`)
		h.expect(0, "all bob revoked", "all cy erased", "some cy erased", "all di evicted")
		h.expect(40*time.Minute, "all di idle", "some di idle")
		h.must("DELETE", "logout-receivers/all", "")
		h.logInAndOut("late")
		h.expect(time.Minute)
	})
}

func TestUnavailableReceiverCatchesUpWithoutDelayingOthers(t *testing.T) {
	status := func(host string, _ notices.Ended) int {
		if host == "down" && time.Now().UTC().Hour() < 2 { // the fake clock starts at midnight
			return 0
		}
		return http.StatusOK
	}

	withWebhooks(t, status, func(t *testing.T, h *hooks) {
		h.put("down", "")
		h.put("up", "")

		var up, down []string
		for range 40 {
			h.logInAndOut("ann")
			up, down = append(up, "up ann logged_out"), append(down, "down ann logged_out")
		}

		h.expect(2*time.Second, up...)
		h.expect(time.Hour)
		if r := h.receivers()[0].(map[string]any); fmt.Sprint(r["backlog"]) != "40" || r["last_error"] != "the receiver did not respond within 15s" {
			t.Errorf("got %v, want a backlog of 40 and a timeout", r)
		}

		w := httptest.NewRecorder()
		h.Server.HTTP.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/metrics", nil))
		if want := fmt.Sprintf(`holdfast_logout_notices_backlog{receiver="down",shard="%d"} 40`, h.ShardForKey("ann").ID); !strings.Contains(w.Body.String(), want) {
			t.Errorf("the metrics lack %s", want)
		}

		h.must("PUT", "logout-receivers/down", `{"url":"http://down/new"}`) // keeps secret and backlog
		h.expect(time.Hour+2*time.Minute, down...)
		if r := h.receivers()[0].(map[string]any); fmt.Sprint(r["backlog"]) != "0" || fmt.Sprint(r["delivered"]) != "40" || r["last_error"] != "" {
			t.Errorf("got %v, want 40 delivered and no error", r)
		}
	})
}

func TestRejectedDeliveriesDoNotDelayNewLogouts(t *testing.T) {
	status := func(_ string, e notices.Ended) int {
		if e.Service == "" {
			return http.StatusBadRequest
		}
		return http.StatusOK
	}

	withWebhooks(t, status, func(_ *testing.T, h *hooks) {
		h.put("picky", "")
		for range 70 {
			h.logInAndOut("ann")
		}

		h.expect(5 * time.Minute)
		h.logInAndOut("ann", func(req *pb.CreateSessionRequest) { req.Service = "wiki" })
		h.expect(0, "picky ann logged_out")
	})
}

func TestCircuitBreakerLimitsRequestsAndKeepsNotices(t *testing.T) {
	var isUp atomic.Bool
	var failures atomic.Int32
	status := func(_ string, e notices.Ended) int {
		if isUp.Load() || e.Service != "" {
			return http.StatusOK
		}
		failures.Add(1)
		return http.StatusInternalServerError
	}

	withWebhooks(t, status, func(t *testing.T, h *hooks) {
		h.put("chat", "")
		var all []string
		for range 70 {
			h.logInAndOut("ann")
			all = append(all, "chat ann logged_out")
		}

		h.expect(5 * time.Minute)
		failures.Store(0)
		h.expect(10 * time.Minute)
		delivery := h.receivers()[0].(map[string]any)["delivery"].(map[string]any)
		if n := failures.Load(); n == 0 || n > 13 || delivery["state"] != "circuit_open" {
			t.Errorf("got %d requests in ten minutes and %v, want about one probe per minute and an open circuit", n, delivery)
		}

		// Notices that always fail do not lock new ones out.
		h.logInAndOut("ann", func(req *pb.CreateSessionRequest) { req.Service = "wiki" })
		h.expect(3*time.Second, "chat ann logged_out")

		isUp.Store(true)
		h.expect(2*time.Minute, all...)
	})
}

func TestStoringAReceiverKeepsTheCircuitOfAnotherOpen(t *testing.T) {
	var failures atomic.Int32
	status := func(string, notices.Ended) int {
		failures.Add(1)
		return http.StatusInternalServerError
	}

	withWebhooks(t, status, func(t *testing.T, h *hooks) {
		h.put("chat", "")
		for range 70 {
			h.logInAndOut("ann")
		}
		h.expect(15 * time.Minute)

		failures.Store(0)
		h.put("other", "")
		h.expect(time.Minute)
		if n := failures.Load(); n > 3 {
			t.Errorf("got %d requests in a minute, want only probes", n)
		}
	})
}

func TestLogoutIsRedeliveredIfDeliveryWasNotRecorded(t *testing.T) {
	var shard *servetest.Shard
	lose := sync.OnceFunc(func() { shard.Fault = servetest.Lost })
	withWebhooks(t, func(string, notices.Ended) int { lose(); return http.StatusOK }, func(_ *testing.T, h *hooks) {
		shard = h.ShardForKey("ann")
		h.put("chat", "")
		h.logInAndOut("ann")
		h.expect(time.Minute, "chat ann logged_out", "chat ann logged_out")
	})
}

func TestGeneratedSecretIsReturnedIfShardFails(t *testing.T) {
	withWebhooks(t, acceptAll, func(t *testing.T, h *hooks) {
		const path, body = "logout-receivers/chat", `{"url":"http://chat/"}`
		h.ShardForKey("ann").Fault = servetest.Lost
		if r := h.must("PUT", path, body); !strings.HasPrefix(fmt.Sprint(r["secret"]), "whsec_") || fmt.Sprint(r["missing_shards"]) != "1" {
			t.Errorf("got %v, want a secret and 1 missing shard", r)
		}

		h.ShardForKey("ann").Fault = servetest.Lost
		if status, r := h.REST("PUT", "/api/v1/"+path, body); status == http.StatusOK {
			t.Errorf("without a new secret: got %v, want an error", r)
		}

		if r := h.must("PUT", path, body); r["secret"] != "" || fmt.Sprint(r["missing_shards"]) != "0" {
			t.Errorf("got %v, want no new secret and no missing shard", r)
		}
	})
}

func TestReceiverSecretsAreEncrypted(t *testing.T) {
	withWebhooks(t, acceptAll, func(t *testing.T, h *hooks) {
		h.put("chat", "")
		h.must("POST", "logout-key", `{"generate":true}`)
		view := h.CatalogView()
		defer view.Close()

		stored, err := catalog.Settings(catalog.View(view), "list of logout receivers")
		if err != nil || len(stored) != 1 {
			t.Fatalf("got %v, %v, want one record", stored, err)
		}

		if b := stored[0].Value; bytes.Contains(b, []byte(webhookKey)) || bytes.Contains(b, []byte("whsec_")) || bytes.Contains(b, []byte(`"d":`)) {
			t.Errorf("the catalog has a readable secret: %q", b)
		}
	})
}

func TestInvalidReceiversAreRejected(t *testing.T) {
	withWebhooks(t, acceptAll, func(t *testing.T, h *hooks) {
		for _, body := range []string{
			`{}`, `{"url":"file:///etc/passwd"}`, `{"url":"http://169.254.169.254/"}`,
			`{"url":"http://u:p@a"}`, `{"url":"http://a","protocol":"saml"}`,
			`{"url":"http://a","protocol":"oidc"}`, `{"url":"http://a","issuer":"i"}`, `{"url":"http://a","secret":"whsec_AAAA"}`,
			`{"url":"http://a","reasons":[""]}`, `{"url":"http://a","max_backlog":10000001}`,
		} {
			if status, resp := h.REST("PUT", "/api/v1/logout-receivers/a", body); status != http.StatusBadRequest {
				t.Errorf("%s: got %d %v, want 400", body, status, resp)
			}
		}

		if list := h.receivers(); len(list) != 0 {
			t.Errorf("got %v, want no receivers", list)
		}
	})
}

func TestSetLogoutKeySucceedsWithMaxSizeReceivers(t *testing.T) {
	withWebhooks(t, acceptAll, func(_ *testing.T, h *hooks) {
		long := strings.Repeat("<", serve.MaxFieldBytes) // JSON escapes each "<" as 6 bytes
		body := fmt.Sprintf(`{"url":"http://a/%01015d","protocol":"oidc","issuer":%[2]q,"audience":%[2]q,"service":%[2]q}`, 0, long)
		for i := range 32 {
			h.must("PUT", fmt.Sprintf("logout-receivers/%064d", i), body)
		}
		h.must("POST", "logout-key", fmt.Sprintf(`{"generate":true,"key_id":%q}`, long))
	})
}
