package clients

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	suggestpb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/client/suggest"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/suggest/phrases"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

func TestSuggestRecallOnMillionRealPhrases(t *testing.T) {
	testenv.RequireBinary(t, "npm")
	testenv.RequireBinary(t, "codespell")
	all, err := phrases.Million(t.Context(), "../../models/types/suggest/phrases/testdata")
	must(t, err)

	misspellings, err := phrases.Misspellings(all)
	must(t, err)

	// Add phrases with low weights, which must be found although a million others compete with them.
	extra := []suggest.Phrase{{Text: "shortr", Weight: 1}, {Text: "shortround", Weight: 1}, {Text: "shortround92", Weight: 1}, {Text: "MacBook", Weight: 200}}
	index := phrases.NewIndex(append(all, extra...))
	for query, wanted := range map[string][]string{"shortr": {"shortr", "shortround", "shortround92"}, "macbok": {"MacBook"}, "samsing": {"Samsung"}} {
		suggestions, isPartial := index.Complete(query)
		for _, want := range wanted {
			if isPartial || !slices.ContainsFunc(suggestions, func(s *suggestpb.Suggestion) bool { return s.Text == want }) {
				t.Errorf("%s: got %v, want %s among them", query, suggestions, want)
			}
		}
	}

	recall := index.Recall(misspellings)
	t.Logf("%.1f %% of %d misspellings find their correction; the index has %d MB", 100*recall, len(misspellings), index.Bytes/1e6)
	if recall < 0.88 || len(misspellings) < 30_000 {
		t.Error("want a recall of at least 88 % on at least 30,000 misspellings")
	}
}

// checkSuggestions returns an error unless the node's suggestions for text, joined by "|", equal want.
func (n *node) checkSuggestions(text, want string) error {
	var resp struct{ Suggestions []struct{ Text string } }
	err := n.call(http.MethodGet, "/api/v1/suggest/shop?q="+url.QueryEscape(text), nil, &resp)

	var texts []string
	for _, s := range resp.Suggestions {
		texts = append(texts, s.Text)
	}

	if got := strings.Join(texts, "|"); err == nil && got != want {
		return fmt.Errorf("%s: got %q, want %q", text, got, want)
	}
	return err
}

// driverPage loads the example page in an iframe, types a query, picks a suggestion, and posts the result to /report.
const driverPage = `<!doctype html><iframe></iframe><script type="module">
const frame = document.querySelector('iframe');
frame.src = 'index.html' + location.hash;
const find = async (selector, text = '') => {
  for (;; await new Promise((resolve) => setTimeout(resolve, 50))) {
    const found = frame.contentDocument.querySelector(selector);
    if (found?.textContent.includes(text)) return found;
  }
};
const input = await find('input');
input.value = 'macbok';
input.dispatchEvent(new Event('input', {bubbles: true}));
(await find('[role=option]', 'MacBook')).click();
fetch('report', {method: 'POST', body: (await find('#result', 'searched')).textContent});
</script>`

// typeInChromium opens driverPage with settings as the URL fragment, and returns the text that the page posts to /report.
func typeInChromium(t *testing.T, dir, settings string) string {
	reports := make(chan string, 1)
	mux := http.NewServeMux()
	mux.Handle("/", http.FileServer(http.Dir(dir)))

	mux.HandleFunc("POST /report", func(_ http.ResponseWriter, r *http.Request) {
		text, _ := io.ReadAll(r.Body)
		reports <- string(text)
	})

	page := httptest.NewServer(mux)
	defer page.Close()
	defer startProgram(t, "chromium-headless-shell", "--no-sandbox", "--disable-gpu", "--no-proxy-server", "--remote-debugging-port=0",
		"--user-data-dir="+t.TempDir(), page.URL+"/typist.html#"+settings)()

	select {
	case report := <-reports:
		return report
	case <-time.After(2 * time.Minute):
		return "no report"
	}
}

func TestSuggestionsOnThreeNodes(t *testing.T) {
	example := npmInstall(t, "../../../examples/suggest")
	nodes := leaderFirst(t, startCluster(t))
	run(t, example, "npm", "run", "build")
	must(t, os.WriteFile(filepath.Join(example, "typist.html"), []byte(driverPage), 0o600))

	call := func(method, path string, body, result any) {
		must(t, nodes[1].call(method, "/api/v1/suggest/shop"+path, body, result))
	}
	call(http.MethodPut, "/settings", map[string]any{"public": true}, new(any))
	call(http.MethodPost, "/phrases", map[string]any{"phrases": []*suggestpb.SuggestPhrase{{Text: "MacBook"}, {Text: "Sussex", Weight: 3}, {Text: "sex shop", Weight: 2}, {Text: "sofa"}}}, new(any))

	t.Run("the example page works with a public index and with a ticket", func(t *testing.T) {
		var user struct {
			Ticket string
			Recent []string
		}

		call(http.MethodPost, "/users/ann/ticket", struct{}{}, &user)
		for _, more := range []string{"", "&ticket=" + user.Ticket} {
			if got, want := typeInChromium(t, example, "base=http://"+nodes[2].HTTP+more), "You have searched for MacBook."; got != want {
				t.Errorf("got %q, want %q", got, want)
			}
		}

		if call(http.MethodGet, "/users/ann", nil, &user); !slices.Equal(user.Recent, []string{"MacBook"}) {
			t.Errorf("recent searches = %q, want only the search that was made with the ticket", user.Recent)
		}
	})

	checkAll := func(nodes []*node, want string) (err error) {
		for _, n := range nodes {
			err = errors.Join(err, n.checkSuggestions("s", want))
		}
		return err
	}

	t.Run("a ban holds on all nodes when it returns", func(t *testing.T) {
		must(t, checkAll(nodes, "Sussex|sex shop|sofa"))
		call(http.MethodPut, "/rules/rude", map[string]any{"action": "ban", "words": []string{"sex"}}, new(any))
		must(t, checkAll(nodes, "Sussex|sofa"))
	})

	t.Run("a deletion names the node that is down", func(t *testing.T) {
		nodes[0].Kill()
		var done struct{ Warnings []string }
		eventually(t, "delete", func() error {
			return nodes[1].call(http.MethodPost, "/api/v1/suggest/shop/phrases:delete", map[string]any{"texts": []string{"sofa"}}, &done)
		})

		if !strings.Contains(fmt.Sprint(done.Warnings), "did not respond") {
			t.Errorf("warnings = %q, want one about the node that did not respond", done.Warnings)
		}

		eventually(t, "ask the others", func() error { return checkAll(nodes[1:], "Sussex") })
	})
}
