package main

import (
	"cmp"
	"net/http"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func TestInvalidLinkSettingErrorsMentionTheFlag(t *testing.T) {
	for flag, value := range map[string]string{
		"redirect": "0.0.0.0:7480", "trusted-proxies": "proxy", "link-staleness": "1m", "link-cache": "5", "link-misses": "-1", "click-retention": "1h",
	} {
		c, err := loadConfig(t, nil, nil, flag+": "+value)
		if err = cmp.Or(err, c.check()); err == nil || !strings.Contains(err.Error(), flag) {
			t.Errorf("%s %s: got error %v, want one that names the flag", flag, value, err)
		}
	}
}

func TestPublicListenerNeedsNoOtherFlags(t *testing.T) {
	c, err := loadConfig(t, []string{"--redirect", ":8080", "--plaintext", "redirect"}, nil, "")
	if err = cmp.Or(err, c.check(), c.checkReachable()); err != nil {
		t.Error(err)
	}
}

func TestDevServesOnlyLinksOnPublicListener(t *testing.T) {
	stdout, stderr, stop := shell.Start(t, "dev", "--shards", "1", "--grpc", "127.0.0.1:0", "--http", "127.0.0.1:0", "--redirect", "127.0.0.1:0", "--data", t.TempDir())
	defer stop()

	go discard(stderr)
	if !stdout.Scan() {
		t.Fatal("dev did not become ready")
	}

	_, rest, _ := strings.Cut(stdout.Text(), "grpc=")
	addr, public, _ := strings.Cut(rest, " redirect=")
	go discard(stdout)
	if _, errs, _ := shell.RunAt(t.Context(), addr, "link", "create", "http://"+public+"/docs"); !strings.Contains(errs, "leads back") {
		t.Errorf("a link to the listener: got %q, want an error", errs)
	}

	if _, errs, code := shell.RunAt(t.Context(), addr, "link", "create", "https://example.com/", "--alias", "docs"); code != cli.ExitOK {
		t.Fatal(errs)
	}

	for path, want := range map[string]int{"/docs": 302, "/metrics": 404, "/healthz": 404, "/api/v1/links": 404} {
		req, _ := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+public+path, nil)
		resp, err := http.DefaultTransport.RoundTrip(req)
		if err != nil {
			t.Fatal(err)
		}

		_ = resp.Body.Close()
		if resp.StatusCode != want {
			t.Errorf("%s: got %d, want %d", path, resp.StatusCode, want)
		}
	}
}
