package keyring_test

import (
	"bytes"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt/keyring"
)

func newRing(t *testing.T) *keyring.Ring {
	t.Helper()
	r, err := keyring.New()
	if err != nil {
		t.Fatal(err)
	}
	return r
}

func cipherFor(t *testing.T, r *keyring.Ring) *fieldcrypt.Cipher {
	t.Helper()
	a, err := r.AEAD()
	if err != nil {
		t.Fatal(err)
	}
	return fieldcrypt.New(a)
}

func mustRing(t *testing.T, f func() (*keyring.Ring, error)) *keyring.Ring {
	t.Helper()
	r, err := f()
	if err != nil {
		t.Fatal(err)
	}
	return r
}

func mustEncrypt(t *testing.T, s *fieldcrypt.Cipher, text, associated string) []byte {
	t.Helper()
	b, err := s.Encrypt([]byte(text), []byte(associated))
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func decrypts(s *fieldcrypt.Cipher, ciphertext []byte, associated, want string) bool {
	text, err := s.Decrypt(ciphertext, []byte(associated))
	return err == nil && string(text) == want
}

func TestDecryptNeedsSameKeyAndAssociatedData(t *testing.T) {
	own := cipherFor(t, newRing(t))
	other := cipherFor(t, newRing(t))

	a := mustEncrypt(t, own, "secret", "here")
	b := mustEncrypt(t, own, "secret", "here")
	if bytes.Contains(a, []byte("secret")) || bytes.Equal(a, b) {
		t.Errorf("got %q and %q, want different ciphertexts", a, b)
	}
	if !decrypts(own, a, "here", "secret") {
		t.Error("cannot decrypt with the same key")
	}

	for i := range a {
		changed := bytes.Clone(a)
		changed[i] ^= 2 // not bit 0, which would turn the format byte into that of plaintext
		if _, err := own.Decrypt(changed, []byte("here")); !errors.Is(err, fieldcrypt.ErrUnreadable) {
			t.Errorf("byte %d changed: got error %v, want ErrUnreadable", i, err)
		}
	}

	if _, err := own.Decrypt(a, []byte("there")); !errors.Is(err, fieldcrypt.ErrUnreadable) {
		t.Errorf("other associated data: got error %v, want ErrUnreadable", err)
	}

	for name, s := range map[string]*fieldcrypt.Cipher{"other keys": other, "no keys": fieldcrypt.New(nil)} {
		if _, err := s.Decrypt(a, []byte("here")); !errors.Is(err, fieldcrypt.ErrUnreadable) || !strings.Contains(err.Error(), "same keys") {
			t.Errorf("with %s: got error %v, want ErrUnreadable", name, err)
		}
	}
}

// Data that was stored before keys were configured must stay readable.
func TestUnencryptedDataStaysReadable(t *testing.T) {
	if plain := mustEncrypt(t, fieldcrypt.New(nil), "known", "here"); !decrypts(cipherFor(t, newRing(t)), plain, "here", "known") {
		t.Error("cannot read unencrypted data with keys")
	}
}

func TestOldKeysStillDecryptAfterRotation(t *testing.T) {
	first := newRing(t)
	second := mustRing(t, first.Rotate)

	third := mustRing(t, second.Rotate)
	if keys := third.Keys(); len(keys) != 3 || keys[0].ID != first.Keys()[0].ID || keys[0].Primary || !keys[2].Primary || keys[1].Primary {
		t.Errorf("got keys %v, want three with the last one primary", keys)
	}

	old := mustEncrypt(t, cipherFor(t, first), "old", "p")
	fresh := mustEncrypt(t, cipherFor(t, third), "new", "p")
	if !decrypts(cipherFor(t, third), old, "p", "old") || !decrypts(cipherFor(t, third), fresh, "p", "new") {
		t.Error("the newest ring cannot decrypt old and new data")
	}
	if decrypts(cipherFor(t, second), fresh, "p", "new") {
		t.Error("the older ring can decrypt new data, so the new key was not used")
	}
}

// A cluster rotates keys in two steps, so that nodes can always decrypt each other's data.
func TestPreparedKeyDecryptsBeforeItEncrypts(t *testing.T) {
	first := newRing(t)
	prepared := mustRing(t, first.Prepare)
	if _, err := prepared.Prepare(); err == nil {
		t.Error("a second key was prepared")
	}

	rotated := mustRing(t, prepared.Rotate)
	if len(rotated.Keys()) != 2 || !rotated.Keys()[1].Primary {
		t.Fatalf("got keys %v, want the prepared one as primary", rotated.Keys())
	}

	rings := []*fieldcrypt.Cipher{cipherFor(t, first), cipherFor(t, prepared), cipherFor(t, rotated)}
	for i := range rings[:2] { // during a rollout, nodes at consecutive steps run side by side
		for _, pair := range [][2]*fieldcrypt.Cipher{{rings[i], rings[i+1]}, {rings[i+1], rings[i]}} {
			if !decrypts(pair[1], mustEncrypt(t, pair[0], "x", "p"), "p", "x") {
				t.Errorf("step %d: a node cannot decrypt the data of another one", i+1)
			}
		}
	}
}

func TestKeyFileCreateReplaceAndPermissions(t *testing.T) {
	path := filepath.Join(t.TempDir(), "keys.json")
	first := newRing(t)
	if err := first.Create(path); err != nil {
		t.Fatal(err)
	}

	if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("got mode %v, error %v; want 0600", info.Mode(), err)
	}
	if err := newRing(t).Create(path); !errors.Is(err, fs.ErrExist) {
		t.Errorf("Create with an existing file: got error %v, want ErrExist", err)
	}

	read := mustRing(t, func() (*keyring.Ring, error) { return keyring.Read(path) })
	if !slices.Equal(read.Keys(), first.Keys()) {
		t.Errorf("got keys %v, want %v", read.Keys(), first.Keys())
	}

	next := mustRing(t, read.Rotate)
	if err := os.WriteFile(path+".new", []byte("left behind"), 0o644); err != nil {
		t.Fatal(err)
	}

	if err := next.Replace(path); err != nil {
		t.Fatal(err)
	}

	read = mustRing(t, func() (*keyring.Ring, error) { return keyring.Read(path) })
	if !slices.Equal(read.Keys(), next.Keys()) || !decrypts(cipherFor(t, read), mustEncrypt(t, cipherFor(t, first), "x", "p"), "p", "x") {
		t.Errorf("after Replace: got keys %v, want %v", read.Keys(), next.Keys())
	}

	if list, err := os.ReadDir(filepath.Dir(path)); err != nil || len(list) != 1 {
		t.Errorf("got files %v, error %v; want one file", list, err)
	}
	if err := os.Chmod(path, 0o440); err != nil {
		t.Fatal(err)
	}
	if _, err := keyring.Read(path); err != nil {
		t.Errorf("mode of a mounted secret: %v", err)
	}

	for _, mode := range []fs.FileMode{0o444, 0o640, 0o604, 0o620, 0o666} {
		if err := os.Chmod(path, mode); err != nil {
			t.Fatal(err)
		}
		if _, err := keyring.Read(path); !errors.Is(err, keyring.ErrExposed) || !strings.Contains(err.Error(), "chmod 600") {
			t.Errorf("mode %v: got error %v, want ErrExposed", mode, err)
		}
	}

	if _, err := keyring.Read(path + "nope"); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("missing file: got error %v, want ErrNotExist", err)
	}
}

// The error must not quote the input, because it may contain keys.
func TestInvalidKeysetsAreRejected(t *testing.T) {
	const secret = "GiBWyUfGgYk3RTRhj_LIUzSudIWlyjCftCOypTr0jCNSLg"
	key := func(kind, value string) string {
		return `{"primaryKeyId":1,"key":[{"keyData":{"typeUrl":"type.googleapis.com/google.crypto.tink.` + kind +
			`","value":"` + value + `","keyMaterialType":"SYMMETRIC"},"status":"ENABLED","keyId":1,"outputPrefixType":"TINK"}]}`
	}
	if _, err := keyring.Parse([]byte(key("AesGcmKey", "GiBWyUfGgYk3RTRhj/LIUzSudIWlyjCftCOypTr0jCNSLg=="))); err != nil {
		t.Fatalf("valid ring: %v", err)
	}

	for name, text := range map[string]string{
		"nothing": "", "no JSON": secret, "no keys": "{}", "a key of 128 bits": key("AesGcmKey", "GhAAAAAAAAAAAAAAAAAAAAAA"),
		"another cipher": key("ChaCha20Poly1305Key", "EiAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=="),
		"no base64":      key("AesGcmKey", secret+"!"), "no primary": strings.Replace(key("AesGcmKey", "GiBWyUfGgYk3RTRhj/LIUzSudIWlyjCftCOypTr0jCNSLg=="), `Id":1`, `Id":2`, 1),
	} {
		if _, err := keyring.Parse([]byte(text)); !errors.Is(err, keyring.ErrInvalid) || strings.Contains(err.Error(), secret) {
			t.Errorf("%s: got error %v, want ErrInvalid without the text", name, err)
		}
	}
}
