package process_test

import (
	"cmp"
	"crypto/rand"
	"encoding/base64"
	"encoding/hex"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/emptypb"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/node/process"
	"github.com/holdfastdb/holdfast/rpc/security/keys"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/kv/redis"
)

// Canaries are marker values. Every secret and personal value in the test's requests contains one, so a leak can be found by searching.
const canary, canaryIP, canaryNumber = "canary", "203.0.113.77", "770077007700"

// canaryRequests has one request per line: method, path, body and, if an error is expected, a prefix of the status code.
// $NAME is replaced by the value of the field NAME in the most recent response that had one.
const canaryRequests = `POST /api/v1/flags/shop/none/guard {"message":"canary"} 404
PUT /api/v1/flag-webhooks/shop/chat {"url":"http://127.0.0.1:1/canary?token=canary","secret":"whsec_canarycanarycanarycanarycanaryAA"}
PUT /api/v1/logout-receivers/chat {"url":"http://127.0.0.1:1/canary?token=canary"}
POST /api/v1/keys {"name":"ci","grants":["read"]}
POST /api/v1/keys/ci/rotate {}
POST /api/v1/policies {"name":"api","rate_limit":1,"time_window":60,"description":"canary"}
PUT /api/v1/policies/api/clients {"client_ids":["canary"]}
POST /api/v1/ratelimit/check {"client_id":"canary","api_key":"canary","ip":"203.0.113.77","resource":"/canary"}
POST /api/v1/ratelimit/check {"client_id":"canary"}
POST /api/v1/ratelimit/reset {"client_id":"canary","api_key":"canary","ip":"203.0.113.77"}
POST /api/v1/policies:importEnvoy {"yaml":"domain: edge\ndescriptors:\n- key: user\n  rate_limit: {unit: day, requests_per_unit: 9}\n- key: ip\n  value: 203.0.113.77"}
POST /json {"domain":"edge","descriptors":[{"entries":[{"key":"user","value":"canary"}]}]}
POST /api/v1/sessions {"user_id":"canary","ip":"203.0.113.77","remember_me":true,"device":{"name":"canary"},"attributes":{"canary":"canary"}}
POST /api/v1/sessions/validate {"token":"$token","ip":"198.51.100.1"}
POST /api/v1/sessions/refresh {"refresh_token":"$refresh_token"}
GET /api/v1/sessions/$session_id
GET /api/v1/policies/$token  404
DELETE /api/v1/keys/$secret  4
DELETE /api/v1/logins/hfc_canarycanarycanary  404
GET /api/v1/sessions?user_id=canary&ip_range=203.0.113.77/32
DELETE /api/v1/sessions/$session_id
POST /api/v1/links {"alias":"sale","long_url":"https://a.example/canary","user_id":"canary","title":"canary","password":"canary-canary"}
PATCH /api/v1/links/sale {"long_url":"https://a.example/?canary","password":"canary-again","tags":["canary"],"utm":{"term":"canary"}}
GET /api/v1/links:export?text=canary
POST /sale?canary password=canary 4
GET /canary  404
DELETE /api/v1/links/sale
PUT /api/v1/segments/shop/beta {"keys":["canary"],"rule":{"==":[{"var":"id"},770077007700]}}
PUT /api/v1/flags/shop/cart {"state":"ENABLED","variants":{"on":{"canary":"canary"}},"defaultVariant":"on"}
PUT /api/v1/flags/shop/cart {"state":"ENABLED","variants":{"on":{"state":"canary"}},"defaultVariant":"on","targeting":{"if":[{"in":[{"var":"email"},["canary"]]},"on",null]}}
POST /ofrep/v1/evaluate/flags/cart {"context":{"targetingKey":"canary","email":"canary"}}
POST /ofrep/v1/evaluate/flags/cart {"context":canary} 400
POST /api/v1/protections {"kind":"flag","pattern":"*"}
PUT /api/v1/flags/shop/cart {"state":"ENABLED","variants":{"on":"canary"},"defaultVariant":"on"} 409
PUT /api/v1/schedules/daily {"cron":"0 3 * * *","task":{"queue":"mail","type":"send","payload":"canary","requires":{"name":"canary"}}}
POST /api/v1/queues/mail/tasks {"type":"send","payload":{"to":"canary"},"unique_key":"canary","group":"canary"}
POST /api/v1/lease {"queues":["mail"],"worker_id":"canary"}
POST /api/v1/tasks/$task_id/fail {"lease_token":"$lease_token","error":"canary","permanent":true}
GET /api/v1/tasks/$task_id
POST /api/v1/queues/mail/dead/redrive {"error_contains":"canary"}
PUT /api/v1/notification-providers/hook {"kind":"webhook","url":"http://127.0.0.1:1/canary?token=canary"}
PUT /api/v1/templates/note {"channels":["in_app","webhook"],"content":[{"title":"canary","body":"{{.canary}}"}]}
PUT /api/v1/users/canary/profile {"email":"canary@example.com","phone":"+770077007700","attributes":{"canary":"canary"}}
POST /api/v1/notifications/send {"template_id":"note","user_ids":["canary"],"variables":{"canary":"canary"}}
POST /api/v1/notifications/bulk {"template_id":"note","variables":{"canary":"canary"},"user_segment":{"filter_type":"criteria","criteria":{"canary":["canary"]}}}
GET /api/v1/users/canary/notifications
DELETE /api/v1/users/canary/notifications
PUT /api/v1/spaces/docs {"webhook_url":"http://127.0.0.1:1/canary?token=canary"}
POST /api/v1/spaces/docs/files?name=canary&owner=canary {"canary":"canary"}
PATCH /api/v1/files/$file_id {"name":"canary","tags":["canary"],"metadata":{"canary":"canary"},"readers":["canary"]}
GET /api/v1/spaces/docs/files?owner=canary&tag=canary&word=canary
DELETE /api/v1/files/$file_id
PUT /api/v1/activity/shop {"drop_properties":["email"]}
POST /api/v1/activity/shop/import {"lines":["{\"type\":\"identify\",\"userId\":\"canary\",\"anonymousId\":\"canary-phone\"}","canary"]}
POST /api/v1/activity/shop/query {"kind":"trend","event":"canary","filters":[{"field":"properties.canary","value":"canary"}]}
GET /api/v1/activity/shop/people/canary
DELETE /api/v1/activity/shop/people/canary?mode=anonymize
POST /api/v1/activity/shop/export {}
PUT /api/v1/metric-receivers/pager {"kind":"webhook","url":"http://127.0.0.1:1/canary?token=canary"}
PUT /api/v1/metric-rules/alerts {"yaml":"groups: [{name: g, rules: [{alert: A, expr: vector(1), labels: {user: canary}}]}]"}
POST /api/v1/import/prometheus logins{user="canary"}1
GET /api/v1/query?query=logins{user=%22canary%22}
PUT /api/v1/suggest/shop/settings {}
POST /api/v1/suggest/shop/events {"events":[{"type":"searched","text":"canary","user":"canary"}]}
GET /api/v1/suggest/shop?q=canary&user=canary
GET /api/v1/suggest/shop/users/canary
DELETE /api/v1/suggest/shop/users/canary
POST /api/v1/suggest/shop/phrases:delete {"texts":["canary"]}
PUT /api/v1/suggest/shop/rules/rude {"action":"ban","words":["canary"]}
GET /api/v1/users/canary
GET /api/v1/users/canary/export
DELETE /api/v1/users/canary?types=all
GET /api/v1/audit?subject=canary`

// publicFields are the request fields that audit records and metrics may show, because they hold only names and settings.
var publicFields = strings.Fields(`action algorithm alias area audience backup_id calendar clear control cron domain env envs grants id ip_binding issuer
	job_id key key_id kind leader_zone metrics name node on_burst on_device_change on_limit on_network_change on_two_networks on_unavailable operation
	outcome owner pattern policy_id project protocol queue rate_policy reason reasons scope service short_code split state task_id task_ids
	time_zone to_env type types variant who zone`)

// publicNotificationFields and the next four lists are fields that are safe to show in one service only. In other services,
// fields with the same names may hold personal data.
var publicNotificationFields = strings.Fields(`category channel channels filter_type from hosts local_time platform provider route template_id version`)

var publicFileFields = strings.Fields(`clear content_type derived disposition format required_steps served_type space steps storage_class`)

var publicActivityFields = strings.Fields(`drop_properties file format kind mode project`)

var publicMetricFields = strings.Fields(`database groups match metric priority unit`)

var publicSuggestFields = strings.Fields(`index language prefix text`)

// publicFullNames are single fields that hold a keyword or the names of settings.
var publicFullNames = strings.Fields(`holdfast.v1.AssignClientsRequest.field holdfast.v1.Assignment.field
	holdfast.queues.v1.ConfigureRequest.remove_tags holdfast.notifications.v1.Content.language`)

// publicScopes are fields that hold the resource names to which grants refer, like the field queue.
var publicScopes = strings.Fields(`dead_letter_queue namespace`)

func isPublic(f protoreflect.FieldDescriptor) bool {
	name := string(f.Name())
	if f.ParentFile().Package() == "holdfast.suggest.v1" && slices.Contains(publicSuggestFields, name) {
		return true
	}
	if f.ParentFile().Package() == "holdfast.notifications.v1" && slices.Contains(publicNotificationFields, name) {
		return true
	}
	if f.ParentFile().Package() == "holdfast.files.v1" && slices.Contains(publicFileFields, name) {
		return true
	}
	if f.ParentFile().Package() == "holdfast.activity.v1" && slices.Contains(publicActivityFields, name) {
		return true
	}

	if f.ParentFile().Package() == "holdfast.metrics.v1" && slices.Contains(publicMetricFields, name) {
		return true
	}
	if slices.Contains(publicFullNames, string(f.FullName())) || slices.Contains(publicScopes, name) {
		return true
	}
	return slices.Contains(publicFields, name)
}

// fillWithCanaries sets every non-public string field and every bytes field of m to the canary, down to the given depth.
func fillWithCanaries(m protoreflect.Message, depth int) {
	for i := range m.Descriptor().Fields().Len() {
		f := m.Descriptor().Fields().Get(i)
		v := protoreflect.ValueOfString(canary)

		switch {
		case f.IsMap() || (f.Message() != nil && depth == 0):
			continue
		case f.Message() != nil:
			if v = m.NewField(f); f.IsList() {
				v = v.List().NewElement()
			}
			fillWithCanaries(v.Message(), depth-1)
		case f.Kind() == protoreflect.BytesKind:
			v = protoreflect.ValueOfBytes([]byte(canary))
		case f.Kind() != protoreflect.StringKind:
			continue
		case isPublic(f):
			v = protoreflect.ValueOfString("public")
		}

		if f.IsList() {
			m.Mutable(f).List().Append(v)
		} else {
			m.Set(f, v)
		}
	}
}

// sendWithCanaries sends an HTTP request with canaries in its headers.
func (g *authNode) sendWithCanaries(method, path, body, key string) (status int, respBody string) {
	req, err := http.NewRequestWithContext(g.t.Context(), method, "http://"+g.HTTPAddr()+path, strings.NewReader(body))
	if err != nil {
		g.t.Fatal(err)
	}

	req.Header = http.Header{
		"X-Api-Key": {key}, "Cookie": {canary}, "User-Agent": {canary}, "Referer": {canary}, "X-Forwarded-For": {canaryIP},
		"Idempotency-Key": {canary + rand.Text()}, "Flagd-Selector": {"flagSetId=shop"},
		"Traceparent": {newTraceparent()}, "Tracestate": {"user=" + canary}, "Baggage": {"user=" + canary},
	}
	if method == http.MethodPost && strings.HasPrefix(path, "/api/v1/keys") { // these return secrets, and reject the header
		req.Header.Del("Idempotency-Key")
	}

	r, err := http.DefaultClient.Do(req)
	if err != nil {
		g.t.Fatal(err)
	}
	defer r.Body.Close()
	text, _ := io.ReadAll(r.Body)
	return r.StatusCode, string(text)
}

// sendCanariesOverHTTP sends each canary request three times: as is, with a key that lacks the grant, and with a
// malformed body. It returns the secrets in the responses.
func (g *authNode) sendCanariesOverHTTP(admin, tenant string) (secrets []string) {
	linePattern := regexp.MustCompile(`^(\S+) (\S+) ?(.*?)(?: (4\d*))?$`)
	fields := regexp.MustCompile(`"(token|refresh_token|lease_token|secret|session_id|task_id|file_id)": ?"([^"]+)"`)
	values := []string(nil)
	for line := range strings.SplitSeq(canaryRequests, "\n") {
		match := linePattern.FindStringSubmatch(strings.NewReplacer(values...).Replace(line))
		status, respBody := g.sendWithCanaries(match[1], match[2], match[3], admin)
		if want := cmp.Or(match[4], "2"); !strings.HasPrefix(fmt.Sprint(status), want) {
			g.t.Errorf("%s: got %d %.300s, want a status that begins with %s", line, status, respBody, want)
		}

		for _, f := range fields.FindAllStringSubmatch(respBody, -1) {
			if values = slices.Insert(values, 0, "$"+f[1], f[2]); f[1] != "task_id" && f[1] != "file_id" {
				secrets = append(secrets, f[2])
			}
		}

		g.sendWithCanaries(match[1], match[2], match[3], tenant)
		g.sendWithCanaries(match[1], match[2], canary+match[3], admin)
	}

	return secrets
}

// sendCanariesOverGRPC calls every unary method, both directly and, where possible, in a frame. Most of the requests are
// invalid.
func (g *authNode) sendCanariesOverGRPC(key string) {
	for _, op := range g.local.Operations() {
		req, _, err := g.local.NewRequest(op.Method)
		if err != nil {
			continue
		}

		fillWithCanaries(req.ProtoReflect(), 2)
		g.overGRPC(op.Method, key, req, new(emptypb.Empty))
		if request, _ := proto.Marshal(req); op.Number != 0 {
			g.overGRPC(pb.Data_Frames_FullMethodName, key, &pb.FrameRequest{
				Client: []byte(rand.Text()[:16]), Shard: 1, Seq: 1, Query: op.Number >= serve.FirstQuery,
				Ops: []*pb.Op{{Type: uint32(op.Type), Method: uint32(op.Number), Request: request, Traceparent: canary}},
			}, new(emptypb.Empty))
		}
	}
}

func (g *authNode) auditExport(key string) string {
	cl, err := client.Dial(g.t.Context(), client.Config{Addrs: []string{g.GRPCAddr()}, APIKey: key})
	if err != nil {
		g.t.Fatal(err)
	}
	defer cl.Close()

	var b strings.Builder
	for r, err := range cl.Audit().List(g.t.Context(), nil) {
		if err != nil {
			g.t.Fatal(err)
		}
		fmt.Fprintln(&b, r.Operation, r.Target, r.Outcome, r)
	}
	return b.String()
}

func TestSecretsAndPersonalDataDoNotLeakIntoTelemetryOrAudit(t *testing.T) {
	var log logBuffer
	spans := newCollector(t)
	g := startAuthNode(t, func(c *process.Config) {
		c.Auth = false
		c.Listeners = append(beanstalkAt("127.0.0.1:0", ""), (&redis.Flags{Addr: "127.0.0.1:0"}).Listeners()...)
		c.Node.Tracer = spans.Tracer("n1", "")
		c.Node.Logger = slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelDebug}))
	})

	admin := g.key("admin")
	tenant := g.key("admin:*:other/*")
	wrong := keys.Generate()
	secrets := append(g.sendCanariesOverHTTP(admin, tenant), admin, tenant, wrong, canary, canaryIP, canaryNumber,
		hex.EncodeToString([]byte(canary)), base64.StdEncoding.EncodeToString([]byte(canary)), base64.StdEncoding.EncodeToString([]byte(`"canar`)))

	for _, command := range []string{"put 0 0 9 6\r\ncanary", "peek-ready", "pause-tube default 1", "put 0 0 9 2\r\ncanary", canary} {
		firstLine(t, g.Addr("beanstalk"), command+"\r\n")
	}

	for _, command := range []string{"SET canary canary", "INCR canary", "DEL canary", "AUTH hfk_canary", "SCAN 0 MATCH canary", "canary"} {
		firstLine(t, g.Addr("redis"), strings.ReplaceAll(command, "canary", canary)+"\r\n")
	}

	g.sendCanariesOverGRPC(admin)
	g.sendCanariesOverGRPC(tenant)
	g.wantVerdict("401", "GET /metrics", wrong)
	g.wantVerdict("401", "GET /metrics", "hfk_"+canary)

	for _, addr := range []string{g.HTTPAddr(), g.GRPCAddr()} {
		firstLine(t, addr, strings.Repeat(canary, 9)+"\r\n\r\n")
	}

	_, metrics := g.sendWithCanaries("GET", "/metrics", "", admin)
	records := g.auditExport(admin)
	if err := g.Close(t.Context()); err != nil {
		t.Fatal(err)
	}

	all := log.text.String() + metrics + records + spans.text()
	for _, part := range []string{
		"level=INFO", `queue="mail"`, "Update sale OK", "Pause default OK", "GetTask default/", "PERMISSION_DENIED",
		`"limits.Check"`, `"OFREP"`, `"frame"`, `"grpc"`, `"apply"`,
	} {
		if !strings.Contains(all, part) {
			t.Errorf("the logs, metrics, audit records and spans lack %q", part)
		}
	}

	for line := range strings.Lines(all) {
		if i := slices.IndexFunc(secrets, func(s string) bool { return strings.Contains(line, s) }); i >= 0 {
			t.Errorf("%s leaked into the line: %s", secrets[i], line)
		}
	}
}

func TestKeyInstallationAndOFREPDenialsAreAudited(t *testing.T) {
	admin := keys.Generate()
	g := startAuthNode(t, func(c *process.Config) { c.Credentials.AdminKey = admin })
	if _, err := keys.FirstAdminKey(t.Context(), g.local); err != nil { // waits until the key is stored
		t.Fatal(err)
	}

	for _, grant := range []string{"read:links", "read:flags:other/*"} {
		g.sendWithCanaries("POST", "/ofrep/v1/evaluate/flags", "{}", g.key(grant))
	}

	want := regexp.MustCompile(`(?s)OFREP shop/default PERMISSION_DENIED.*OFREP  PERMISSION_DENIED.*InstallKey admin-\w+ OK`)
	if got := g.auditExport(admin); !want.MatchString(got) || strings.Contains(got, admin) {
		t.Errorf("got %s, want a match of %s and no secret", got, want)
	}
}
