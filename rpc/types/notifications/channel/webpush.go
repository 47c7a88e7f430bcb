package channel

import (
	"cmp"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
)

// maxWebPushBytes is the largest payload that every push service is required to accept (RFC 8291, section 4).
const maxWebPushBytes = 3993

// defaultHosts are the push services of Google, Mozilla, Apple and Microsoft.
var defaultHosts = []string{"fcm.googleapis.com", "updates.push.services.mozilla.com", "*.push.apple.com", "*.notify.windows.com"}

type webPush struct {
	httpTransport
	provider  *pb.Provider
	key       *ecdsa.PrivateKey
	publicKey string
}

func newVAPIDKey() string {
	key, _ := ecdh.P256().GenerateKey(rand.Reader) // the reader never fails
	return base64.RawURLEncoding.EncodeToString(key.Bytes())
}

// DecodeKey decodes a Web Push key. It accepts both base64 alphabets, with or without padding, because libraries differ.
func DecodeKey(text string) ([]byte, error) {
	return base64.RawURLEncoding.DecodeString(strings.NewReplacer("+", "-", "/", "_", "=", "").Replace(text))
}

func parseVAPIDKey(secret string) (key *ecdsa.PrivateKey, public string, _ error) {
	raw, err := DecodeKey(secret)
	if err == nil {
		key, err = ecdsa.ParseRawPrivateKey(elliptic.P256(), raw)
	}
	if err != nil {
		return nil, "", errors.New("secret must be a private VAPID key: 32 bytes in base64url; leave it out to get a new one")
	}

	point, err := key.PublicKey.Bytes()
	return key, base64.RawURLEncoding.EncodeToString(point), err
}

// PublicKey returns the VAPID public key that browsers need to subscribe. p must be valid. It returns "" unless p's kind is
// WebPush.
func PublicKey(p *pb.Provider) string {
	if p.Kind != WebPush {
		return ""
	}
	_, public, _ := parseVAPIDKey(p.Secret)
	return public
}

func openWebPush(p *pb.Provider, dial webhook.Dialer) (Transport, error) {
	if p.Url != "" {
		return nil, errors.New("webpush has no url: browsers choose their endpoints, which hosts limits")
	}
	if !strings.HasPrefix(p.From, "mailto:") && !strings.HasPrefix(p.From, "https://") {
		return nil, errors.New("from must be a contact for the push services, such as mailto:ops@example.com")
	}

	for _, host := range p.Hosts {
		name := strings.TrimPrefix(host, "*.")
		if u, err := url.Parse("https://" + name); err != nil || u.Host != name || u.Hostname() == "" || strings.Contains(name, "*") {
			return nil, fmt.Errorf("hosts has %.64q: use a name such as push.example.com or *.example.com, with an optional port", host)
		}
	}

	key, public, err := parseVAPIDKey(p.Secret)
	if err != nil {
		return nil, err
	}
	return &webPush{httpTransport{webhook.NewClient(dial)}, p, key, public}, nil
}

// IsPublicContact reports whether a VAPID contact, which is a mailto: or https: URL, names a domain that can exist on the internet.
func IsPublicContact(contact string) bool {
	_, domain, _ := strings.Cut(contact, "@")
	if u, err := url.Parse(contact); err == nil && u.Scheme == "https" {
		domain = u.Hostname()
	}

	dot := strings.LastIndexByte(domain, '.')
	return dot > 0 && !slices.Contains([]string{"localhost", "local", "invalid", "test"}, strings.ToLower(domain[dot+1:]))
}

// AllowsEndpoint reports whether a provider may post to a subscription's endpoint. Browsers choose their endpoints, so this allowlist
// prevents server-side request forgery (SSRF). An allowlist entry without a port allows only HTTPS on port 443. A loopback endpoint may
// also use HTTP, and may use any port if its allowlist entry does not specify one.
func AllowsEndpoint(p *pb.Provider, endpoint string) bool { return PushService(p, endpoint) != "" }

// PushService returns the entry of a provider's allowlist that matches a subscription's endpoint, or "" if there is none.
func PushService(p *pb.Provider, endpoint string) string {
	u, err := url.Parse(endpoint)
	// Reject IPv6 zone identifiers: "[::1%.push.example]" would end with an allowed suffix.
	if err != nil || u.User != nil || strings.Contains(u.Host, "%") {
		return ""
	}

	name := strings.ToLower(u.Hostname())
	address, _ := netip.ParseAddr(name)

	isLocal := name == "localhost" || address.IsLoopback()
	if u.Scheme != "https" && (u.Scheme != "http" || !isLocal) {
		return ""
	}

	hosts := p.GetHosts()
	if len(hosts) == 0 {
		hosts = defaultHosts
	}

	for _, host := range hosts {
		allowed := url.URL{Host: strings.ToLower(host)}
		suffix, isWildcard := strings.CutPrefix(allowed.Hostname(), "*")
		sameName := name == allowed.Hostname() || (isWildcard && !address.IsValid() && strings.HasSuffix(name, suffix))
		samePort := cmp.Or(u.Port(), "443") == cmp.Or(allowed.Port(), "443") || (isLocal && allowed.Port() == "")
		if sameName && samePort {
			return host
		}
	}
	return ""
}

// Fits implements Transport.
func (*webPush) Fits(m *Message) bool { return len(webPushPayload(m)) <= maxWebPushBytes }

// Send implements Transport.
func (t *webPush) Send(ctx context.Context, m *Message) Result {
	if !AllowsEndpoint(t.provider, m.Address) {
		return resultf(Rejected, "the endpoint is not at one of the provider's hosts").withScope(ScopeLocal)
	}

	endpoint, _ := url.Parse(m.Address)
	origin := endpoint.Scheme + "://" + strings.TrimSuffix(endpoint.Host, ":443")
	token, err := signJWT(t.key, "", map[string]any{"aud": origin, "exp": time.Now().Add(12 * time.Hour).Unix(), "sub": t.provider.From})
	if err != nil {
		return resultf(Retry, "sign the request: %v", err)
	}

	senderKey, _ := ecdh.P256().GenerateKey(rand.Reader) // the reader never fails
	var salt [16]byte
	_, _ = rand.Read(salt[:])
	body, err := encrypt(webPushPayload(m), m.PublicKey, m.Auth, senderKey, salt[:])
	if err != nil {
		return resultf(Rejected, "encrypt for the subscription: %v", err).withScope(ScopeLocal)
	}

	header := http.Header{
		"Authorization": {"vapid t=" + token + ", k=" + t.publicKey}, "Content-Encoding": {"aes128gcm"}, "Content-Type": {"application/octet-stream"},
		"Ttl": {strconv.FormatInt(secondsLeft(m), 10)}, "Topic": {base64.RawURLEncoding.EncodeToString(m.ID[:])},
		"Urgency": {[...]string{"very-low", "low", "normal", "high", "high"}[m.Priority-1]},
	}

	result := t.post(ctx, m, m.Address, header, body, func(resp webhook.Response, result *Result) {
		switch {
		case resp.Status == http.StatusNotFound, resp.Status == http.StatusGone:
			result.Outcome = Gone
		case result.Outcome == Denied: // the VAPID key or contact is wrong, perhaps only for this subscription
			result.Outcome = Rejected
		}
	})

	// The browser chose the endpoint, so one subscription must not be able to open the circuit breaker.
	if result.Scope != ScopeLocal {
		result.Scope = ScopeAddress
	}
	return result
}

// encrypt encrypts a payload for a subscription as a single aes128gcm record (RFC 8291).
func encrypt(payload, receiverKey, auth []byte, senderKey *ecdh.PrivateKey, salt []byte) ([]byte, error) {
	const recordSize, lastRecord = 4096, 2
	receiver, err := ecdh.P256().NewPublicKey(receiverKey)
	if err != nil {
		return nil, err
	}

	shared, err := senderKey.ECDH(receiver)
	if err != nil {
		return nil, err
	}

	senderPublicKey := senderKey.PublicKey().Bytes()
	material, materialErr := hkdf.Key(sha256.New, shared, auth, "WebPush: info\x00"+string(receiverKey)+string(senderPublicKey), 32)
	key, keyErr := hkdf.Key(sha256.New, material, salt, "Content-Encoding: aes128gcm\x00", 16)
	nonce, nonceErr := hkdf.Key(sha256.New, material, salt, "Content-Encoding: nonce\x00", 12)

	block, err := aes.NewCipher(key)
	if err := errors.Join(materialErr, keyErr, nonceErr, err); err != nil {
		return nil, err
	}

	gcm, err := cipher.NewGCM(block)
	if err != nil {
		return nil, err
	}

	header := slices.Concat(salt, binary.BigEndian.AppendUint32(nil, recordSize), []byte{byte(len(senderPublicKey))}, senderPublicKey)
	return gcm.Seal(header, nonce, slices.Concat(payload, []byte{lastRecord}), nil), nil
}

// signJWT signs claims with ES256. keyID may be empty.
func signJWT(key *ecdsa.PrivateKey, keyID string, claims map[string]any) (string, error) {
	signingKey := jose.SigningKey{Algorithm: jose.ES256, Key: jose.JSONWebKey{Key: key, KeyID: keyID}}
	signer, err := jose.NewSigner(signingKey, new(jose.SignerOptions).WithType("JWT"))
	if err != nil {
		return "", err
	}

	signed, err := signer.Sign(marshal(claims))
	if err != nil {
		return "", err
	}
	return signed.CompactSerialize()
}
