package sdk_test

import (
	"io"
	"net/http"
	"net/url"
	"strings"
	"testing"

	sessionspb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
)

func TestSessionSearchPageTokenFromGRPCWorksOverREST(t *testing.T) {
	c := cluster.ClientFor(t)
	s := c.Sessions()
	if _, err := s.RevokeUser(t.Context(), t.Name(), nil); err != nil {
		t.Fatal(err)
	}

	var ids []string
	for range 2 {
		login, err := s.Create(t.Context(), t.Name(), &sessions.CreateOptions{Device: map[string]any{"os": "tv"}})
		if err != nil {
			t.Fatal(err)
		}
		ids = append(ids, login.SessionID)
	}

	found, err := client.Collect(s.Search(t.Context(), &sessions.SearchOptions{UserID: t.Name()}))
	if err != nil || len(found) != 2 || found[0].ID != ids[0] || found[0].Device["os"] != "tv" {
		t.Fatalf("got %+v, %v; want both sessions", found, err)
	}

	page, err := sessionspb.NewSessionsClient(c.Conn()).Search(t.Context(), &sessionspb.SearchSessionsRequest{UserId: t.Name(), PageSize: 1})
	if err != nil || len(page.Sessions) != 1 || page.Sessions[0].SessionId != ids[0] {
		t.Fatalf("got %+v, %v; want the first session", page, err)
	}

	query := url.Values{"user_id": {t.Name()}, "page_token": {page.NextPageToken}, "created_after": {"2020-01-01T00:00:00Z"}}
	if status, body := fetch(t, http.DefaultClient, cluster.URL(0)+"/api/v1/sessions?"+query.Encode()); strings.Contains(body, ids[0]) || !strings.Contains(body, ids[1]) {
		t.Errorf("got %d %s, want only the second session", status, body)
	}
}

// fetch sends a GET request and returns the response's status and body. If the request fails, it returns 0 and the error message.
func fetch(t *testing.T, browser *http.Client, address string) (int, string) {
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, address, nil)
	if err != nil {
		return 0, err.Error()
	}

	resp, err := browser.Do(req)
	if err != nil {
		return 0, err.Error()
	}
	defer resp.Body.Close()

	body, err := io.ReadAll(resp.Body)
	if err != nil {
		return 0, err.Error()
	}
	return resp.StatusCode, string(body)
}
