package links

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func TestLinks(t *testing.T) {
	if out := shell.Must(t, "link", "create", "https://example.com/a", "--alias", "home", "--expires-in", "24h"); !strings.Contains(out, "home ") || !strings.Contains(out, "https://example.com/a ") {
		t.Errorf("create:\n%s", out)
	}
	if out := shell.Must(t, "link", "update", "home", "--long-url", "https://example.com/b", "--permanent"); !strings.Contains(out, "https://example.com/b ") {
		t.Errorf("update:\n%s", out)
	}
	var link struct {
		URL     string  `json:"long_url"`
		Expires *string `json:"expires_at"`
	}
	out := shell.Must(t, "link", "get", "home", "-o", "json")
	if err := json.Unmarshal([]byte(out), &link); err != nil || link.URL != "https://example.com/b" || link.Expires != nil {
		t.Errorf("get: %v\n%s", err, out)
	}
	shell.CheckFormats(t, "link create https://example.com", "link get home")
	shell.CheckExit(t, cli.ExitRefused, map[string]string{
		"link create https://example.com --alias home": "taken",
		"link get nowhere": "nowhere",
	})
	shell.CheckExit(t, cli.ExitUsage, map[string]string{
		"link create": "Usage: holdfast link create URL",
		"link create https://example.com --expires-in soon": "24h",
		"link create nonsense":                              "http or https URL",
		"link update home":                                  "nothing to change",
	})
	shell.Must(t, "link", "delete", "home")
	shell.CheckExit(t, cli.ExitRefused, map[string]string{"link get home": "home"})
}
