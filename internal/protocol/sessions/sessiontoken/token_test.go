package sessiontoken

import (
	"encoding/base64"
	"errors"
	"strings"
	"testing"
)

var (
	thisCluster  = ClusterOf("here")
	otherCluster = ClusterOf("elsewhere")
)

func sample(kind Kind) Token {
	t := Token{Kind: kind, Cluster: thisCluster}
	for i := range t.Session {
		t.Session[i] = byte(i + 1)
	}

	for i := range t.Secret {
		t.Secret[i] = byte(0xff - i)
		if kind == Refresh {
			t.Family[i] = byte(0x80 + i)
		}
	}
	return t
}

// Clients have tokens in this format, so it must not change.
func TestTokenFormatIsFixed(t *testing.T) {
	texts := map[Kind]string{
		Access:  "hfs_gAGUAgECAwQFBgcICQoLDA0ODxAREhMUFRYXGP_-_fz7-vn49_b19PPy8fDv7u3s6-rp6Ofm5eTj4uHgLWHKfg",
		Refresh: "hfr_gAGUAgECAwQFBgcICQoLDA0ODxAREhMUFRYXGP_-_fz7-vn49_b19PPy8fDv7u3s6-rp6Ofm5eTj4uHggIGCg4SFhoeIiYqLjI2Oj5CRkpOUlZaXmJmam5ydnp-fNQBe",
	}

	for kind, text := range texts {
		token := sample(kind)
		if got := token.String(); got != text {
			t.Errorf("kind %d: got %s, want %s", kind, got, text)
		}
		if got, err := Parse(text, kind, thisCluster); err != nil || got != token {
			t.Errorf("Parse(%s) = %+v, %v; want %+v", text, got, err, token)
		}
	}

	id := sample(Access).Session
	if got, want := id.String(), "ses_AQIDBAUGBwgJCgsMDQ4PEBESExQVFhcY"; got != want {
		t.Errorf("got id %s, want %s", got, want)
	}
	if id.Slot() != 0x0102 {
		t.Errorf("got slot %x, want 102", id.Slot())
	}
}

func TestParse(t *testing.T) {
	access := sample(Access)
	refresh := sample(Refresh)
	a := access.String()
	r := refresh.String()

	flip := func(text string, i int) string {
		b := []byte(text)
		if b[i] == 'A' {
			b[i] = 'B'
		} else {
			b[i] = 'A'
		}
		return string(b)
	}

	tests := map[string]struct {
		text    string
		kind    Kind
		cluster Cluster
		want    error
	}{
		"access":                       {a, Access, thisCluster, nil},
		"refresh":                      {r, Refresh, thisCluster, nil},
		"of any cluster":               {a, Access, Cluster{}, nil},
		"refresh for access":           {r, Access, thisCluster, ErrKind},
		"access for refresh":           {a, Refresh, thisCluster, ErrKind},
		"of another cluster":           {a, Access, otherCluster, ErrForeign},
		"refresh of another cluster":   {r, Refresh, otherCluster, ErrForeign},
		"nothing":                      {"", Access, thisCluster, ErrMalformed},
		"a prefix":                     {prefixAccess, Access, thisCluster, ErrMalformed},
		"another prefix":               {"xyz_" + a[4:], Access, thisCluster, ErrMalformed},
		"the prefix of the other kind": {prefixRefresh + a[4:], Refresh, thisCluster, ErrMalformed},
		"no prefix":                    {a[4:], Access, thisCluster, ErrMalformed},
		"a byte less":                  {a[:len(a)-1], Access, thisCluster, ErrMalformed},
		"a byte more":                  {a + "A", Access, thisCluster, ErrMalformed},
		"a space before":               {" " + a, Access, thisCluster, ErrMalformed},
		"a line break after":           {a + "\n", Access, thisCluster, ErrMalformed},
		"a line break inside":          {a[:20] + "\r\n" + a[20:], Access, thisCluster, ErrMalformed},
		"a line break for a byte":      {a[:20] + "\n" + a[21:], Access, thisCluster, ErrMalformed},
		"padding":                      {a + "==", Access, thisCluster, ErrMalformed},
		"the other alphabet":           {strings.NewReplacer("-", "+", "_", "/").Replace(a[4:]), Access, thisCluster, ErrMalformed},
		"very long":                    {prefixAccess + strings.Repeat("A", 1<<20), Access, thisCluster, ErrMalformed},
		"a secret mistyped":            {flip(a, 50), Access, thisCluster, ErrMalformed},
		"a cluster mistyped":           {flip(a, 5), Access, thisCluster, ErrMalformed},
		"a sum mistyped":               {flip(a, len(a)-3), Access, thisCluster, ErrMalformed},
		"an id":                        {access.Session.String(), Access, thisCluster, ErrMalformed},
	}

	for name, test := range tests {
		token, err := Parse(test.text, test.kind, test.cluster)
		if !errors.Is(err, test.want) || (err == nil) != (test.want == nil) {
			t.Errorf("%s: got error %v, want %v", name, err, test.want)
		}
		if err != nil && token != (Token{}) {
			t.Errorf("%s: got token %+v with an error", name, token)
		}
	}
}

// A token that is truncated, or has one changed character, is never valid.
func TestMistypedTokensAreDetected(t *testing.T) {
	const alphabet = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_=\n"
	for _, kind := range []Kind{Access, Refresh} {
		token := sample(kind)
		text := token.String()
		for i := len(prefixAccess); i < len(text); i++ {
			if _, err := Parse(text[:i], kind, Cluster{}); !errors.Is(err, ErrMalformed) {
				t.Errorf("first %d characters: got error %v, want ErrMalformed", i, err)
			}

			for _, c := range []byte(alphabet) {
				if c == text[i] {
					continue
				}
				if _, err := Parse(text[:i]+string(c)+text[i+1:], kind, Cluster{}); !errors.Is(err, ErrMalformed) {
					t.Errorf("with %q at %d: got error %v, want ErrMalformed", c, i, err)
				}
			}
		}
	}
}

func TestParseID(t *testing.T) {
	id := sample(Access).Session
	text := id.String()
	if got, err := ParseID(text); err != nil || got != id {
		t.Errorf("ParseID(%s) = %x, %v; want %x", text, got, err, id)
	}

	body := base64.RawURLEncoding.EncodeToString(id[:])
	for name, bad := range map[string]string{
		"nothing": "", "a prefix": prefixID, "no prefix": body, "an access token's prefix": prefixAccess + body, "a byte less": text[:len(text)-1],
		"a byte more": text + "A", "a line break after": text + "\n", "a line break inside": text[:9] + "\n" + text[9:],
		"very long": prefixID + strings.Repeat("A", 1<<20), "the other alphabet": prefixID + strings.Repeat("+", 32),
	} {
		if got, err := ParseID(bad); !errors.Is(err, ErrMalformed) || got != (ID{}) {
			t.Errorf("%s: got %x, error %v; want ErrMalformed", name, got, err)
		}
	}
}

func TestClustersAndSecretsDiffer(t *testing.T) {
	if thisCluster == otherCluster || thisCluster == (Cluster{}) {
		t.Errorf("got clusters %x and %x, want different ones", thisCluster, otherCluster)
	}

	a := Secret{1}
	b := Secret{2}
	if a.Hash() == b.Hash() {
		t.Error("different secrets have the same hash")
	}
}

// FuzzParse checks that each token has exactly one valid encoding.
func FuzzParse(f *testing.F) {
	for _, kind := range []Kind{Access, Refresh} {
		token := sample(kind)
		f.Add(token.String())
	}

	f.Add("hfs_")
	f.Fuzz(func(t *testing.T, text string) {
		for _, kind := range []Kind{Access, Refresh} {
			token, err := Parse(text, kind, Cluster{})
			if err != nil {
				if !errors.Is(err, ErrMalformed) && !errors.Is(err, ErrKind) {
					t.Fatalf("%q: %v", text, err)
				}
				continue
			}

			if again := token.String(); again != text || token.Kind != kind {
				t.Fatalf("%q is accepted but encoded as %q", text, again)
			}
			if _, err := Parse(text, kind, token.Cluster); err != nil {
				t.Fatalf("%q with its cluster: %v", text, err)
			}
		}
	})
}

func FuzzParseID(f *testing.F) {
	f.Add(sample(Access).Session.String())
	f.Fuzz(func(t *testing.T, text string) {
		id, err := ParseID(text)
		if err != nil {
			if !errors.Is(err, ErrMalformed) {
				t.Fatalf("%q: %v", text, err)
			}
			return
		}

		if again := id.String(); again != text {
			t.Fatalf("%q is accepted but encoded as %q", text, again)
		}
	})
}

// FuzzToken checks that any token can be decoded after it was encoded.
func FuzzToken(f *testing.F) {
	f.Add(true, []byte("some bytes that are the parts of a token"))
	f.Fuzz(func(t *testing.T, refresh bool, parts []byte) {
		token := Token{Kind: Access}
		if refresh {
			token.Kind = Refresh
		}

		for _, part := range [][]byte{token.Cluster[:], token.Session[:], token.Secret[:]} {
			parts = parts[copy(part, parts):]
		}

		if refresh {
			copy(token.Family[:], parts)
		}

		text := token.String()
		if got, err := Parse(text, token.Kind, token.Cluster); err != nil || got != token || len(text) > MaxText {
			t.Fatalf("%+v is encoded as %q and decoded as %+v, %v", token, text, got, err)
		}
	})
}

func TestParseAnyReadsBothKinds(t *testing.T) {
	for _, kind := range []Kind{Access, Refresh} {
		want := sample(kind)
		if got, err := ParseAny(want.String(), thisCluster); err != nil || got != want {
			t.Errorf("kind %d: got %+v, error %v; want %+v", kind, got, err, want)
		}

		if _, err := ParseAny(want.String(), otherCluster); !errors.Is(err, ErrForeign) {
			t.Errorf("kind %d, another cluster: got error %v, want ErrForeign", kind, err)
		}
		if _, err := ParseAny(want.String()[1:], thisCluster); !errors.Is(err, ErrMalformed) {
			t.Errorf("kind %d, without the first character: got error %v, want ErrMalformed", kind, err)
		}
	}
}
