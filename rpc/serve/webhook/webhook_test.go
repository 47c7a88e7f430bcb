package webhook

import (
	"bufio"
	"context"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// The test vector is from the Standard Webhooks libraries.
func TestSignatureMatchesTheStandard(t *testing.T) {
	key, err := ParseSecret(secretPrefix + "MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw")
	got := sign(key, "msg_p5jXN8AQM9LWM0D4loKWxJek", "1614265330", []byte(`{"test": 2432232314}`))
	if want := "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="; err != nil || got != want {
		t.Errorf("got %s, %v, want %s", got, err, want)
	}
}

func TestARedirectIsAFailure(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/elsewhere" {
			t.Error("the redirect was followed")
		}
		http.Redirect(w, r, "/elsewhere", http.StatusTemporaryRedirect)
	}))

	defer server.Close()
	c := NewClient(nil)
	defer c.Close()

	if err := c.Send(t.Context(), server.URL, []byte("key"), "id", nil); err == nil || !strings.Contains(err.Error(), "status 307") {
		t.Errorf("got %v, want an error with status 307", err)
	}
}

func TestAStalledResponseDoesNotBlockTheSender(t *testing.T) {
	for response, accepted := range map[string]bool{
		"101 X\r\nConnection: Upgrade\r\nUpgrade: websocket": false,
		"200 X\r\nContent-Length: 9":                         true,
		"500 X\r\nTransfer-Encoding: chunked":                false,
	} {
		synctest.Test(t, func(t *testing.T) {
			near, far := net.Pipe()
			defer far.Close()

			go func() {
				_, _ = http.ReadRequest(bufio.NewReader(far))
				_, _ = io.WriteString(far, "HTTP/1.1 "+response+"\r\n\r\n")
			}()

			c := NewClient(func(context.Context, string, string) (net.Conn, error) { return near, nil })
			defer c.Close()

			start := time.Now()
			err := c.Post(t.Context(), "http://a", http.Header{}, nil)
			if took := time.Since(start); (err == nil) != accepted || took > time.Second {
				t.Errorf("%q: got %v after %v, want accepted = %t within a second", response, err, took, accepted)
			}
		})
	}
}

func TestURLsThatCannotWorkAreRejected(t *testing.T) {
	for target, valid := range map[string]bool{
		"http://a:0": false, "http://a:65536": false, "http://a/?x y": false, "http://[::1]:65535/?x%20y": true,
	} {
		if err := CheckURL(target); (err == nil) != valid {
			t.Errorf("%s: got %v, want valid = %t", target, err, valid)
		}
	}
}
