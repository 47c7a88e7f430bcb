package notices

import (
	"bytes"
	"cmp"
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/url"
	"sync"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
)

const (
	// logoutEvent and tokenTTL are from OpenID Connect Back-Channel Logout 1.0, sections 2.4 and 4.
	logoutEvent = "http://schemas.openid.net/event/backchannel-logout"
	tokenTTL    = 2 * time.Minute

	keyContext  = "logout key" // fieldcrypt encryption context of the signing key; must not change
	maxPEMBytes = 8 << 10
)

// tokenEncoder returns an encoder of logout tokens. Each attempt signs a new token, because tokens expire and receivers
// may reject a jti that they have seen.
func (s *service) tokenEncoder(r *pb.Receiver, encryptedKey []byte) encoder {
	load := sync.OnceValues(func() (jose.Signer, error) { return s.signer(encryptedKey) })
	return func(_ time.Time, e Ended) (webhook.Message, error) {
		signer, err := load()
		if err != nil {
			return webhook.Message{}, fmt.Errorf("read the logout key: %w", err)
		}

		now := time.Now()
		token, err := jwt.Signed(signer).Claims(map[string]any{
			"iss": r.Issuer, "aud": r.Audience, "sub": e.UserID, "sid": e.SessionID, "jti": rand.Text(),
			"iat": now.Unix(), "exp": now.Add(tokenTTL).Unix(), "events": map[string]struct{}{logoutEvent: {}},
		}).Serialize()
		if err != nil {
			return webhook.Message{}, fmt.Errorf("sign the logout token: %w", err)
		}

		form := url.Values{"logout_token": {token}}.Encode()
		return webhook.Message{ContentType: "application/x-www-form-urlencoded", Body: []byte(form)}, nil
	}
}

func (s *service) signer(encryptedKey []byte) (jose.Signer, error) {
	text, err := s.Cipher.Decrypt(encryptedKey, []byte(keyContext))
	if err != nil {
		return nil, err
	}

	var key jose.JSONWebKey
	if err := key.UnmarshalJSON(text); err != nil {
		return nil, err
	}

	if k, ok := key.Key.(*rsa.PrivateKey); ok {
		k.Precompute() // otherwise every signature repeats the precomputation
	}
	return jose.NewSigner(jose.SigningKey{Algorithm: jose.SignatureAlgorithm(key.Algorithm), Key: key}, new(jose.SignerOptions).WithType("logout+jwt"))
}

// SetLogoutKey implements the service.
func (s *service) SetLogoutKey(ctx context.Context, req *pb.SetLogoutKeyRequest) (*pb.LogoutKey, error) {
	if req.Generate == (req.PrivateKey != "") {
		return nil, serve.Invalidf("set either private_key or generate")
	}
	if err := cmp.Or(serve.CheckText("key_id", req.KeyId), serve.CheckLongText("private_key", req.PrivateKey, maxPEMBytes)); err != nil {
		return nil, err
	}

	key, err := newKey(req.PrivateKey, req.KeyId)
	if err != nil {
		return nil, err
	}

	stored, err := s.updateSettings(ctx, func(all *pb.NoticeSettings) error { return s.setKey(all, key) })
	if err != nil {
		return nil, err
	}

	// An earlier attempt may have generated and stored another key.
	err = key.UnmarshalJSON(stored.PublicKeys[0])
	return &pb.LogoutKey{KeyId: key.KeyID, Algorithm: key.Algorithm}, err
}

// ensureKey generates a key if the settings have none.
func (s *service) ensureKey(all *pb.NoticeSettings) error {
	if len(all.SealedKey) > 0 {
		return nil
	}

	key, err := newKey("", "")
	if err != nil {
		return err
	}
	return s.setKey(all, key)
}

// setKey replaces the signing key. The previous public key remains published so that tokens in flight can be verified, unless the new
// key has the same id.
func (s *service) setKey(all *pb.NoticeSettings, key *jose.JSONWebKey) error {
	private, err := key.MarshalJSON()
	if err != nil {
		return err
	}

	public, err := key.Public().MarshalJSON()
	if err != nil {
		return err
	}

	published := [][]byte{public}
	if len(all.PublicKeys) > 0 {
		var previous jose.JSONWebKey
		if previous.UnmarshalJSON(all.PublicKeys[0]) == nil && previous.KeyID != key.KeyID {
			published = append(published, all.PublicKeys[0])
		}
	}

	all.PublicKeys = published
	all.SealedKey, err = s.Cipher.Encrypt(private, []byte(keyContext))
	return err
}

// newKey parses a PEM-encoded private key, or generates an RSA key if text is empty. An empty id defaults to the key's thumbprint.
func newKey(text, id string) (_ *jose.JSONWebKey, err error) {
	key := &jose.JSONWebKey{Use: "sig"}
	if text != "" {
		key.Key = parsePEM([]byte(text))
	} else if key.Key, err = rsa.GenerateKey(rand.Reader, 2048); err != nil {
		return nil, err
	}

	if k, ok := key.Key.(*rsa.PrivateKey); ok && len(k.Primes) == 2 && k.N.BitLen() >= 2048 && k.N.BitLen() <= 4096 {
		key.Algorithm = string(jose.RS256)
	} else if k, ok := key.Key.(*ecdsa.PrivateKey); ok && k.Curve == elliptic.P256() {
		key.Algorithm = string(jose.ES256)
	} else {
		return nil, serve.Invalidf("private_key must be an unencrypted key in PEM: RSA with 2048 to 4096 bits, or ECDSA with P-256")
	}

	thumbprint, err := key.Thumbprint(crypto.SHA256)
	key.KeyID = cmp.Or(id, base64.RawURLEncoding.EncodeToString(thumbprint))
	return key, err
}

// parsePEM returns the first private key in text, or nil.
func parsePEM(text []byte) crypto.PrivateKey {
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		if key, err := x509.ParsePKCS8PrivateKey(block.Bytes); err == nil {
			return key
		}
		if key, err := x509.ParsePKCS1PrivateKey(block.Bytes); err == nil {
			return key
		}
		if key, err := x509.ParseECPrivateKey(block.Bytes); err == nil {
			return key
		}
	}
	return nil
}

// serveKeys responds with the public keys as a JWK set.
func (s *service) serveKeys(w http.ResponseWriter, _ *http.Request) error {
	if len(s.current().GetPublicKeys()) == 0 {
		return serve.Errorf(serve.NotFound, "there is no key for logout tokens")
	}

	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("Cache-Control", "no-cache")
	_, _ = fmt.Fprintf(w, `{"keys":[%s]}`, bytes.Join(s.current().GetPublicKeys(), []byte(",")))
	return nil
}
