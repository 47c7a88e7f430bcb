package webhook

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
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

func TestARedirectIsNotFollowed(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/elsewhere" {
			t.Error("the redirect was followed")
		}
		http.Redirect(w, r, "/elsewhere", http.StatusTemporaryRedirect)
	}))

	defer server.Close()
	c := NewClient(nil)
	defer c.Close()

	if resp, err := c.Exchange(t.Context(), server.URL, http.Header{}, nil); resp.Status != http.StatusTemporaryRedirect {
		t.Errorf("got status %d and %v, want 307", resp.Status, err)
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

			c := newSender(&fakeNode{}, func(context.Context, string, string) (net.Conn, error) { return near, nil })
			defer c.client.Close()

			start := time.Now()
			_, err := c.Send(t.Context(), Endpoint{URL: "http://a"}, Message{})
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

func TestMetadataServicesAreRejectedInEverySpelling(t *testing.T) {
	for _, host := range []string{
		"169.254.169.254", "169.254.169.254.", "[::ffff:a9fe:a9fe]", "[64:ff9b::a9fe:a9fe]", "[fe80::1%25eth0]", "[FD00:EC2:0::254]",
		"100.100.100.200", "2852039166", "0xA9FEA9FE", "0251.0376.0251.0376", "169.254.43518", "Metadata.Google.Internal.",
		"１６９.254.169.254", "169。254。169。254", "ｍetadata.goog", "[fd00:ec2::23]", "[fd00:c1::a9fe:a9fe]", "192.0.0.192",
		"[64:ff9b:1::a9fe:a9fe]", "[64:ff9b:1:a9fe:a9:fe00::]", "[2002:a9fe:a9fe::1]", "[::169.254.169.254]",
	} {
		if CheckURL("http://"+host+"/") == nil {
			t.Errorf("%s was accepted, want an error", host)
		}
	}

	for _, host := range []string{"10.0.0.1", "127.0.0.1:9093", "[::1]", "alertmanager", "1.example", "0xide", "bücher.example", "[2002:a00:1::]"} {
		if err := CheckURL("http://" + host + "/"); err != nil {
			t.Errorf("%s: got %v, want no error", host, err)
		}
	}
}

func TestForbiddenAddressIsNotDialed(t *testing.T) {
	c := NewClient(nil)
	defer c.Close()

	// The dialer sees the address to which a name has resolved.
	if _, err := c.transport.DialContext(t.Context(), "tcp", "169.254.169.254:80"); !errors.Is(err, errForbidden) {
		t.Errorf("dial: got %v, want %v", err, errForbidden)
	}
	if _, err := c.Exchange(t.Context(), "http://metadata.google.internal/", http.Header{}, nil); !errors.Is(err, errForbidden) {
		t.Errorf("a URL that was stored earlier: got %v, want %v", err, errForbidden)
	}
}
