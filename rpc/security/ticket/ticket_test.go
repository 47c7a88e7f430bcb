package ticket

import (
	"bytes"
	"encoding/base64"
	"errors"
	"reflect"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

var key = []byte("key")

func TestVerifyChecksKeyAreaActionAndExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		want := Ticket{Area: "files", Action: "read", Name: "a/b", Details: []string{"", "\x00\xff"}, Expires: time.Unix(time.Now().Unix()+60, 0)}
		text := Sign(key, want)
		if got, err := Verify(key, "files", "read", text, time.Now()); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("got %+v and %v, want %+v", got, err, want)
		}

		_, otherKey := Verify([]byte("other"), "files", "read", text, time.Now())
		_, otherArea := Verify(key, "links", "read", text, time.Now())

		_, otherAction := Verify(key, "files", "write", text, time.Now())
		_, noKey := Verify(nil, "files", "read", Sign(nil, want), time.Now())
		for i, err := range []error{otherKey, otherArea, otherAction, noKey} {
			if !errors.Is(err, ErrInvalid) {
				t.Errorf("case %d: got %v, want ErrInvalid", i, err)
			}
		}

		time.Sleep(time.Minute)
		if _, err := Verify(key, "files", "read", text, time.Now()); !errors.Is(err, ErrExpired) {
			t.Errorf("after expiry: got %v, want ErrExpired", err)
		}
	})
}

func TestReadOnlyTicketGrantsOnlyReadAndIsInvalidForOlderNodes(t *testing.T) {
	full := Ticket{Area: "files", Action: "user", Name: "s", Expires: time.Now().Add(time.Hour)}
	readOnly := full
	readOnly.ReadOnly = true

	for want, issued := range map[string]Ticket{"write:files:s": full, "read:files:s": readOnly} {
		got, err := Verify(key, "files", "user", Sign(key, issued), time.Now())
		if err != nil || got.Grants()[0].String() != want {
			t.Errorf("got %v and %v, want %s", got.Grants(), err, want)
		}
	}

	// An older node accepts only the signature for the plain action.
	raw, _ := base64.RawURLEncoding.DecodeString(strings.TrimPrefix(Sign(key, readOnly), Prefix))
	if bytes.Equal(raw[:signatureSize], signature(key, "files", "user", raw[signatureSize:])) {
		t.Error("a read-only ticket has the signature of a full one")
	}
}

// goldenTicket pins the encoding of tickets. It must not change, because links in emails that were already sent must remain valid.
const goldenTicket = "hft_OaHfqYz7Q-bqsK7Mcn33E4Cw9pXyAQEDYW5u"

func FuzzOnlyTheSignedTextIsValid(f *testing.F) {
	f.Add(goldenTicket)
	f.Add(goldenTicket[:len(goldenTicket)-1])
	f.Add(goldenTicket + "\n")

	f.Fuzz(func(t *testing.T, text string) {
		if got, err := Verify(key, "files", "read", text, time.Now()); (err == nil) != (text == goldenTicket) {
			t.Errorf("%q: got %+v and %v", text, got, err)
		}
	})
}
