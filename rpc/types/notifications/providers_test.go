package notifications

import (
	"bytes"
	"cmp"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/hmac"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha1"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"encoding/xml"
	"fmt"
	"io"
	"log"
	"maps"
	"mime"
	"mime/multipart"
	"mime/quotedprintable"
	"net"
	"net/http"
	netmail "net/mail"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing/synctest"
	"time"

	"github.com/emersion/go-sasl"
	"github.com/emersion/go-smtp"
	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"google.golang.org/protobuf/encoding/protojson"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
)

// The servers in this file stand in for providers. They check every field of a request, and respond as the test configures.

// request is an HTTP request that a fake provider has received.
type request struct {
	*http.Request
	body []byte
	at   time.Time
}

// reply is a server's response. The zero value is a success.
type reply struct {
	status     int
	body       string
	retryAfter string
	// hang makes the server block until the client gives up, instead of responding.
	hang bool
	// delay is added to the latency of the response. Only standIn uses it.
	delay time.Duration
}

// httpServer is a fake HTTP provider that records its requests.
type httpServer struct {
	requests     syncList[request]
	replies      syncList[reply]       // queued replies, one per request
	defaultReply atomic.Pointer[reply] // used when no reply is queued; nil means success
}

// serve starts a fake provider for HTTP/1 and HTTP/2 at an address. It calls inspect for each request.
func (n *node) serve(address string, inspect func(request)) *httpServer {
	s := &httpServer{}
	server := &http.Server{Protocols: new(http.Protocols), Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		got := request{r, body, time.Now()}
		inspect(got)
		s.requests.add(got)

		resp := cmp.Or(s.replies.take(), *cmp.Or(s.defaultReply.Load(), &reply{}))
		if resp.hang {
			<-r.Context().Done()
			return
		}

		w.Header().Set("Content-Type", "application/json")
		w.Header().Set("Retry-After", resp.retryAfter)
		w.WriteHeader(cmp.Or(resp.status, http.StatusOK))
		io.WriteString(w, resp.body)
	})}

	server.Protocols.SetHTTP1(true)
	server.Protocols.SetUnencryptedHTTP2(true)
	go server.Serve(n.listen(address))
	n.t.Cleanup(func() { server.Close() })
	return s
}

func (s *httpServer) count() int { return len(s.requests.all()) }

func (r request) json() (value object) {
	json.Unmarshal(r.body, &value)
	return value
}

func (r request) form() url.Values {
	form, _ := url.ParseQuery(string(r.body))
	return form
}

func (n *node) provider(name string, p *pb.Provider) object {
	n.t.Helper()
	return n.call("PUT", "/notification-providers/"+name, "%s", protojson.Format(p))
}

// webhook stores a webhook provider and starts a receiver that verifies its signatures.
func (n *node) webhook(name, ratePolicy string) *httpServer {
	secret := n.provider(name, &pb.Provider{Kind: "webhook", Url: "http://" + name + "/hook", RatePolicy: ratePolicy})["secret"].(string)
	key, err := webhook.ParseSecret(secret)
	n.want("the error of the generated secret", err, nil)

	return n.serve(name+":80", func(r request) {
		mac := hmac.New(sha256.New, key)
		fmt.Fprintf(mac, "%s.%s.%s", r.Header.Get("Webhook-Id"), r.Header.Get("Webhook-Timestamp"), r.body)
		n.want("Webhook-Signature", r.Header.Get("Webhook-Signature"), "v1,"+base64.StdEncoding.EncodeToString(mac.Sum(nil)))
		fields := r.json()
		delete(fields, "link") // optional
		delete(fields, "data")
		n.want("the fields of a webhook", slices.Sorted(maps.Keys(fields)), "[body job_id title user_id]")
	})
}

const twilioToken = "auth-token"

func (n *node) twilio() *httpServer {
	n.provider("twilio", &pb.Provider{Kind: "twilio", Url: "http://twilio", From: "+15005550006", Secret: "AC1:" + twilioToken})
	return n.serve("twilio:80", func(r request) {
		user, password, _ := r.BasicAuth()
		n.want("Twilio's credentials", user+":"+password, "AC1:"+twilioToken)
		n.want("Content-Type", r.Header.Get("Content-Type"), "application/x-www-form-urlencoded")

		fields := map[string]string{
			"/2010-04-01/Accounts/AC1/Messages.json": "[Body From StatusCallback To ValidityPeriod]",
			"/2010-04-01/Accounts/AC1/Calls.json":    "[From StatusCallback To Twiml]",
		}

		n.want("the fields for "+r.URL.Path, slices.Sorted(maps.Keys(r.form())), fields[r.URL.Path])
		n.want("From", r.form().Get("From"), "+15005550006")
		if twiML := r.form().Get("Twiml"); twiML != "" {
			n.want("the error of the TwiML", xml.Unmarshal([]byte(twiML), new(struct{ Say string })), nil)
		}
	})
}

// callback sends Twilio's status callback for r, signed with token, and returns the HTTP status of the response.
func (n *node) callback(r request, token string, form url.Values) int {
	link := r.form().Get("StatusCallback")
	mac := hmac.New(sha1.New, []byte(token))
	io.WriteString(mac, link)

	for _, name := range slices.Sorted(maps.Keys(form)) {
		io.WriteString(mac, name+form.Get(name))
	}

	signature := base64.StdEncoding.EncodeToString(mac.Sum(nil))
	return n.publicRequest("POST", link, form.Encode(), "Content-Type", "application/x-www-form-urlencoded", "X-Twilio-Signature", signature).Code
}

func pemOf(key any) string {
	der, _ := x509.MarshalPKCS8PrivateKey(key)
	return string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}))
}

func jsonOf(value any) string {
	text, _ := json.Marshal(value)
	return string(text)
}

// claims verifies a JWT, and returns its claims with its key id as "kid".
func (n *node) claims(token string, algorithm jose.SignatureAlgorithm, key any) (claims object) {
	parsed, err := jwt.ParseSigned(token, []jose.SignatureAlgorithm{algorithm})
	if err == nil {
		err = parsed.Claims(key, &claims)
	}

	if err != nil {
		n.t.Errorf("the JWT %q: %v", token, err)
		return nil
	}

	claims["kid"] = parsed.Headers[0].KeyID
	return claims
}

var uuid = regexp.MustCompile(`^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$`)

func (n *node) apns() *httpServer {
	key, _ := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	n.provider("apple", &pb.Provider{Kind: "apns", Url: "http://apple", From: "com.example.shop", Secret: jsonOf(object{"team_id": "TEAM", "key_id": "KEY", "private_key": pemOf(key)})})

	return n.serve("apple:80", func(r request) {
		claims := n.claims(strings.TrimPrefix(r.Header.Get("Authorization"), "bearer "), jose.ES256, &key.PublicKey)
		issued, _ := claims["iat"].(float64)
		expires, _ := strconv.ParseInt(r.Header.Get("Apns-Expiration"), 10, 64)
		n.want("protocol, team and key", []any{r.Proto, claims["iss"], claims["kid"]}, "[HTTP/2.0 TEAM KEY]")
		n.want("the token is younger than an hour", time.Since(time.Unix(int64(issued), 0)) < time.Hour, true)
		n.want("the path is for a device", strings.HasPrefix(r.URL.Path, "/3/device/"), true)
		n.want("topic, type and priority", []any{r.Header["Apns-Topic"], r.Header["Apns-Push-Type"], r.Header["Apns-Priority"]}, "[[com.example.shop] [alert] [10]]")
		n.want("apns-id is a UUID", uuid.MatchString(r.Header.Get("Apns-Id")), true)
		n.want("apns-expiration is ahead", expires >= time.Now().Unix(), true)
		n.want("the title and the size", []any{at(r.json(), "aps.alert.title"), len(r.body) <= 4096}, "[T true]")
	})
}

var rsaKey = sync.OnceValue(func() *rsa.PrivateKey {
	key, _ := rsa.GenerateKey(rand.Reader, 2048)
	return key
})

func (n *node) fcm() *httpServer {
	account := object{"project_id": "shop", "client_email": "sender@shop", "private_key": pemOf(rsaKey()), "token_uri": "http://oauth/token"}
	n.provider("google", &pb.Provider{Kind: "fcm", Url: "http://google", Secret: jsonOf(account)})

	oauth := n.serve("oauth:80", func(r request) {
		claims := n.claims(r.form().Get("assertion"), jose.RS256, &rsaKey().PublicKey)
		n.want("grant_type", r.form().Get("grant_type"), "urn:ietf:params:oauth:grant-type:jwt-bearer")
		n.want("the assertion", []any{claims["iss"], claims["aud"], claims["scope"]}, "[sender@shop http://oauth/token https://www.googleapis.com/auth/firebase.messaging]")
	})

	oauth.defaultReply.Store(&reply{body: `{"access_token": "access", "token_type": "Bearer", "expires_in": 3600}`})
	return n.serve("google:80", func(r request) {
		var body struct {
			Message struct {
				Token        string
				Notification struct{ Title, Body, Image string }
				Data         map[string]string
				Android      struct {
					Priority, TTL string
					Notification  struct {
						Tag, Sound string
						Count      int `json:"notification_count"`
					}
				}
				APNs struct {
					Headers map[string]string
					Payload object
					Options struct{ Image string } `json:"fcm_options"`
				}
				Webpush struct {
					Options struct{ Link string } `json:"fcm_options"`
				}
			}
		}

		d := json.NewDecoder(bytes.NewReader(r.body))
		d.DisallowUnknownFields()
		n.want("the error of the body", d.Decode(&body), nil)
		n.want("path and token", r.URL.Path+" "+r.Header.Get("Authorization"), "/v1/projects/shop/messages:send Bearer access")

		_, err := time.ParseDuration(body.Message.Android.TTL)
		n.want("title, priority and the error of ttl", []any{body.Message.Notification.Title, body.Message.Android.Priority, err}, "[T NORMAL <nil>]")
		n.want("it has a token and a job", body.Message.Token != "" && body.Message.Data["job_id"] != "", true)
	})
}

func (n *node) device(user, id, platform, token string) {
	n.t.Helper()
	n.call("PUT", "/users/"+user+"/devices/"+id, `{"platform": %q, "token": %q}`, platform, token)
}

// mailServer is a fake SMTP relay. onMail, onRcpt and onData queue injected results, one for each MAIL, RCPT or DATA command.
type mailServer struct {
	mails               syncList[*netmail.Message]
	onMail, onRcpt      syncList[error]
	onData              syncList[func(net.Conn) error]
	recipients, logins  syncList[string]
	closesAfterEachMail atomic.Bool
}

type mailSession struct {
	*mailServer
	conn      *smtp.Conn
	delivered bool
}

func (n *node) smtp(name string) *mailServer {
	n.provider(name, &pb.Provider{Kind: "smtp", Url: "smtp://shop@" + name + ":25?tls=off", From: "Shop <shop@" + name + ".example>", Secret: "password"})
	s := &mailServer{}
	server := smtp.NewServer(smtp.BackendFunc(func(c *smtp.Conn) (smtp.Session, error) { return &mailSession{mailServer: s, conn: c}, nil }))
	server.AllowInsecureAuth, server.ErrorLog = true, log.New(io.Discard, "", 0)
	go server.Serve(n.listen(name + ":25"))
	synctest.Wait()

	n.t.Cleanup(func() { server.Close() })
	return s
}

func (*mailSession) AuthMechanisms() []string { return []string{sasl.Plain} }

func (s *mailSession) Auth(string) (sasl.Server, error) {
	return sasl.NewPlainServer(func(_, user, password string) error {
		s.logins.add(user + ":" + password)
		return nil
	}), nil
}

func (s *mailSession) Mail(string, *smtp.MailOptions) error { return s.onMail.take() }

func (s *mailSession) Rcpt(to string, _ *smtp.RcptOptions) error {
	s.recipients.add(to)
	return s.onRcpt.take()
}

func (s *mailSession) Data(r io.Reader) error {
	text, err := io.ReadAll(r)
	if err != nil {
		return err
	}

	m, err := netmail.ReadMessage(bytes.NewReader(text))
	if err != nil {
		return err
	}

	s.mails.add(m)
	s.delivered = true
	if hook := s.onData.take(); hook != nil {
		return hook(s.conn.Conn())
	}
	return nil
}

// Reset is called by the SMTP server after it has replied to a mail's DATA command.
func (s *mailSession) Reset() {
	if s.delivered && s.closesAfterEachMail.Load() {
		s.conn.Conn().Close()
	}
}

func (*mailSession) Logout() error { return nil }

func smtpError(code int, enhanced smtp.EnhancedCode, text string) error {
	return &smtp.SMTPError{Code: code, EnhancedCode: enhanced, Message: text}
}

// partsOf returns the decoded subject of a mail, followed by the text of each MIME part.
func partsOf(m *netmail.Message) []string {
	subject, _ := new(mime.WordDecoder).DecodeHeader(m.Header.Get("Subject"))
	texts := []string{subject}
	add := func(r io.Reader) {
		text, _ := io.ReadAll(r)
		texts = append(texts, strings.TrimSpace(string(text)))
	}

	_, parameters, _ := mime.ParseMediaType(m.Header.Get("Content-Type"))
	if parameters["boundary"] == "" {
		add(quotedprintable.NewReader(m.Body))
		return texts
	}

	parts := multipart.NewReader(m.Body, parameters["boundary"])
	for part, err := parts.NextPart(); err == nil; part, err = parts.NextPart() {
		add(part)
	}
	return texts
}
