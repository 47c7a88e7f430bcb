package links

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func TestLinks(t *testing.T) {
	if out := shell.Must(t, "link", "create", "https://example.com/a", "--alias", "home", "--expires-in", "24h"); !strings.Contains(out, shell.URL(0)+"/home ") || !strings.Contains(out, "https://example.com/a ") {
		t.Errorf("create:\n%s", out)
	}
	if out := shell.Must(t, "link", "update", "home", "--long-url", "https://example.com/b", "--permanent"); !strings.Contains(out, "https://example.com/b\n") {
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

	shell.CheckFormats(t, "link create https://example.com", "link get home", "link list", "link qr home", "link erase nobody", "link domain list")
	shell.CheckExit(t, cli.ExitRejected, map[string]string{
		"link create https://example.com --alias home": "taken",
		"link get nowhere": "nowhere",
	})

	shell.CheckExit(t, cli.ExitUsage, map[string]string{
		"link create": "Usage: holdfast link create URL",
		"link create https://example.com --expires-in soon": "24h",
		"link create nonsense":                              "http or https URL",
		"link update home --rule os=ios":                    "device, country, language, long_url",
		"link qr home --size 1":                             "pixels",
		"link export links.xlsx":                            "--format csv",
		"link update home":                                  "nothing to change",
	})

	shell.Must(t, "link", "delete", "home")
	shell.CheckExit(t, cli.ExitRejected, map[string]string{"link get home": "home"})
}

// mustPrint runs a command line that must succeed and print all the given texts.
func mustPrint(t *testing.T, line string, texts ...string) string {
	t.Helper()
	out := shell.Must(t, strings.Fields(line)...)
	for _, text := range texts {
		if !strings.Contains(out, text) {
			t.Errorf("%s: want %s in\n%s", line, text, out)
		}
	}
	return out
}

func fileWith(t *testing.T, text string) string {
	t.Helper()
	name := filepath.Join(t.TempDir(), "links")
	if err := os.WriteFile(name, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return name
}

func TestAllSettingsSurviveExportAndImport(t *testing.T) {
	mustPrint(t, "link domain add trip.example")
	mustPrint(t, `link create https://example.com --alias full --domain trip.example --user trip --title =1+1 --tag a,b --tag c
		--password secret --max-clicks 5 --expires-in 24h --active=false --redirect-status 308 --forward-query
		--utm-source s --utm-term t --rule device=ios,country=CH,long_url=https://example.com/?a=1,b=2`)
	mustPrint(t, "link takedown full --domain trip.example --reason spam")
	mustPrint(t, "link list --tag a,b --created-after 24h", "https://trip.example/full")

	const export = "link export --user trip -o json"
	want := mustPrint(t, export, `"password_hash":"$2a$`, `"utm":{"source":"s","term":"t"}`, `"active":false`, "spam",
		`[{"device":"ios","country":"CH","long_url":"https://example.com/?a=1,b=2"}]`)
	for _, name := range []string{"links.csv", "links.json"} {
		file := filepath.Join(t.TempDir(), name)
		mustPrint(t, "link export --user trip "+file, "exported 1 ")
		mustPrint(t, "link erase trip", "deleted 1\n")
		mustPrint(t, "link import "+file, "1 imported, 0 already there")
		mustPrint(t, "link import "+file, "0 imported, 1 already there")
		mustPrint(t, export, want)
	}

	mustPrint(t, "link erase trip")
	mustPrint(t, "link domain delete trip.example")
}

func TestImportReportsBadLinesAndIsIdempotent(t *testing.T) {
	mustPrint(t, "link domain add own.example")
	file := fileWith(t, `short_code,long_url,max_clicks
1,https://EXAMPLE.com,
2,https://own.example/ring,
1,https://example.com/other,
,https://example.com/limited,5
,https://example.com/drawn,
`)

	for _, want := range []string{"2 imported, 0 already there, 3 failed\n", "1 imported, 1 already there, 3 failed\n"} {
		out, errs, code := shell.Run(t, "link", "import", file, "--user", "twice")
		for _, wantErr := range []string{`line 3, code "2": long_url leads back`, `line 4, code "1": the code is taken`, "line 5: a link"} {
			if out != want || code != cli.ExitRejected || !strings.Contains(errs, wantErr) {
				t.Errorf("got exit code %d and\n%s%swant 1 and\n%s%s", code, out, errs, want, wantErr)
			}
		}
	}

	mustPrint(t, "link erase twice", "deleted 2\n")
	mustPrint(t, "link domain delete own.example")
}

func TestImportSplitsFileLargerThanRequestLimit(t *testing.T) {
	var text strings.Builder
	for i := range 10 { // the server rejects each of these links individually, if no request is too large
		fmt.Fprintf(&text, "https://example.com/%s,large%d\n", strings.Repeat("x", 500<<10), i)
	}

	out, errs, _ := shell.Run(t, "link", "import", fileWith(t, text.String()+"https://example.com/last"))
	if want := "1 imported, 0 already there, 10 failed\n"; out != want {
		t.Errorf("got %s%.500s, want %s", out, errs, want)
	}
}

func TestQRFormatFollowsFileExtension(t *testing.T) {
	mustPrint(t, "link create https://example.com --alias poster --reuse")
	mustPrint(t, "link qr poster", "█ ▄▄▄▄▄ █")

	for name, want := range map[string]string{"a.PNG": "\x89PNG", "a.svg": "<svg"} {
		file := filepath.Join(t.TempDir(), name)
		mustPrint(t, "link qr poster "+file)
		if got, err := os.ReadFile(file); !strings.HasPrefix(string(got), want) {
			t.Errorf("%s begins with %.8q, %v, want %q", name, got, err, want)
		}
	}
}

func TestImportWarnsAboutIncompletePaginatedExport(t *testing.T) {
	const (
		shlink = `{"shortUrls":{"data":[{"shortCode":"page%d","longUrl":"https://example.com/"}],"pagination":{"totalItems":2}}}`
		yourls = `{"links":{"link_1":{"shorturl":"https://s.example/page3","url":"https://example.com/"}},"stats":{"total_links":"7"}}`
		run    = "link import --user pages --domain= -o json "
	)

	defer shell.Must(t, "link", "erase", "pages")
	mustPrint(t, run+fileWith(t, fmt.Sprintf(shlink, 1)), "only 1 of 2 links", `"imported": 1`, `"existing": 0`)
	mustPrint(t, run+fileWith(t, fmt.Sprintf(shlink+shlink, 1, 2)), `"warnings": []`)
	mustPrint(t, run+fileWith(t, yourls), "only 1 of 7 links")
}

func TestImportWarnsAboutIgnoredData(t *testing.T) {
	defer shell.Must(t, "link", "erase", "half")
	checkImport := func(text, flag, want string, warnings ...string) {
		t.Helper()
		out, errs, code := shell.Run(t, "link", "import", fileWith(t, text), "--user=half", flag)
		for _, warning := range warnings {
			if code != 0 || !strings.Contains(out, want) || !strings.Contains(errs, warning) {
				t.Errorf("got exit code %d and\n%s%swant %q and %q", code, out, errs, want, warning)
			}
		}
	}

	const file = "short_code,long_url,pasword,clicks\nhalf,https://example.com/,x,7\n,https://example.com/,,many\n"
	warnings := []string{`ignored: ["pasword"]`, "without a code in the file: 1", "line 3: left out clicks"}
	checkImport(file, "--dry-run", "nothing was created: 2 imported", warnings...)
	checkImport(file, "--dry-run=false", "2 imported", warnings...)
	checkImport("short_code,long_url,active,max_clicks\nhalf,https://example.com/,false,9\n", "--dry-run", "1 already there", "differs in active, max_clicks:")
	checkImport("short_code,long_url\ntwo,https://example.com/\ntwo,https://example.com/\n", "--dry-run", "1 imported, 1 already there", "")
	mustPrint(t, "link top --user half --limit 1 -o json", `"short_code": "half"`, `"links": 2`)
}
