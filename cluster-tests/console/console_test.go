package console

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/cdproto/network"
	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"github.com/holdfastdb/holdfast/console"
)

var (
	full        = flag.Bool("full", false, "use the full sizes and check the time limits; needs an idle machine")
	screenshots = flag.String("screenshots", "", "`folder` to which TestScreenshots writes")
)

// crawlEntryPoints lists the crawler's entry points: the home page, and the pages that are reachable only through a form.
var crawlEntryPoints = []string{
	"users?id=ann",
	"", "login", "search?q=a", "search?q=ann", "search?q=" + url.QueryEscape(xssPayload),
	"flag?project=shop&key=checkout&user=carol", "flag-test-all?project=shop&user=carol", "session-search?type=web",
}

// site is a cluster with data, the pages of its console, and a browser.
type site struct {
	*cluster
	chromium context.Context
	pages    []*document
	paths    map[string]bool // the view paths that the crawler reached
}

func newSite(t *testing.T) *site {
	s := &site{chromium: startChromium(t), cluster: startCluster(t)}
	s.seed(t)
	job := decode[map[string]any](t, s.call(t, "POST queues/mail/jobs", `{"action": "cancel", "type": "welcome"}`))
	s.pages, s.paths = s.crawl(t, append(crawlEntryPoints, fmt.Sprint("job?queue=mail&id=", job["job_id"]))...)
	return s
}

// incognitoTab returns a tab that shares no cookies or other state with other tabs.
func (s *site) incognitoTab(t *testing.T) *tab {
	return newTab(s.chromium, t, s.console(), chromedp.WithNewBrowserContext())
}

// admin returns a new incognito tab that is logged in as the admin and shows url.
func (s *site) admin(t *testing.T, url string) *tab { return s.incognitoTab(t).logIn(s.key, url) }

// size returns large if -full is set, and small otherwise.
func size(small, large int) int {
	if *full {
		return large
	}
	return small
}

// checkDuration enforces a time limit if -full is set.
func checkDuration(t *testing.T, what string, took, limit time.Duration) {
	t.Helper()
	if !*full {
		return
	}

	t.Logf("%s: %v", what, took.Round(time.Millisecond))
	if took > limit {
		t.Errorf("%s took %v, want at most %v", what, took, limit)
	}
}

// TestConsole runs all cases on one cluster. Each can also run alone. The last one kills a node.
func TestConsole(t *testing.T) {
	s := newSite(t)
	t.Run("links lead to every view", s.everyView)
	t.Run("every page is accessible", s.accessible)
	t.Run("the first view is small", s.firstView)
	t.Run("markup in data stays text", s.markupStaysText)
	t.Run("other sites are rejected", s.otherSites)
	t.Run("a reader can send no form", s.readerSendsForms)
	t.Run("the keyboard is enough", s.keyboardAlone)
	t.Run("forms work without JavaScript", s.withoutJavaScript)
	t.Run("it works behind a proxy", s.behindProxy)
	t.Run("ten tabs stay live", s.tenTabs)
	t.Run("updates keep text, focus and scroll position", s.typing)
	t.Run("all tabs notice the end of a login", s.endOfLogin)
	t.Run("many flags come in pages", s.manyFlags)
	t.Run("pages name a stopped node", s.stoppedNode)
	t.Run("a job survives a killed node", s.retryAll)
}

func (s *site) everyView(t *testing.T) {
	for _, section := range console.Sections() {
		for _, v := range section.Views {
			if !s.paths[v.Path] && !v.Public { // the steps of an OIDC login look like the login page
				t.Errorf("no link leads to the view %q: add data to seed, or a URL to crawlEntryPoints", v.Path)
			}
		}
	}
}

// eachPage opens up to n pages of each view, then a few pages that result from submitting a form, and calls visit on each.
// Live updates are paused.
func (s *site) eachPage(b *tab, n int, visit func(name string)) {
	b.run(`sessionStorage.paused = 'yes'`)
	for _, d := range examples(s.pages, n) {
		b.open(d.url)
		visit(cmp.Or(d.path(), "overview"))
	}

	eventually(b.t, "plan a split", func() error { // the dry run is rejected if the other nodes respond late
		b.open("shard?id=1")
		b.submit("shard-split")
		return expect(eval[bool](b, `!!$('[name=_name]')`), "at %s", b)
	})
	visit("plan")
	b.open("flag-history?project=shop&key=checkout")
	b.submit("flag-revert")
	visit("plan-with-difference")
	b.open("limit-check")
	b.submit("limit-try", "client_id", "crawler-7")
	visit("limit-check-result")
	b.open("kv?prefix=" + longName)
	b.submit("kv-show")
	visit("kv-value")
	b.open("nothing")
	visit("error")
	b.press("k", kb.ModifierCtrl)
	b.await(`$('#palette a')`)
	visit("palette")
}

// installAxe returns the source of axe-core, an accessibility checker, or "" if npm is not installed.
func installAxe(t *testing.T) string {
	if _, err := exec.LookPath("npm"); err != nil {
		fmt.Println("npm is not installed: the console is not checked with axe-core")
		return ""
	}

	dir := t.TempDir()
	check(t, os.CopyFS(dir, os.DirFS("testdata")))
	run(t, dir, "npm", "ci", "--prefer-offline", "--no-audit", "--no-fund", "--ignore-scripts")

	text, err := os.ReadFile(filepath.Join(dir, "node_modules/axe-core/axe.min.js"))
	check(t, err)
	return string(text)
}

// removeSimilarRows is a script that keeps at most two table or list rows with the same HTML structure. Otherwise axe would
// spend most of its time on near-identical rows.
const removeSimilarRows = `for (const list of $$('tbody, ol')) {
	const kinds = Map.groupBy(list.children, (row) => [row, ...row.querySelectorAll('*')].map((e) => e.tagName + e.classList).join());
	for (const rows of kinds.values()) for (const row of rows.slice(2)) row.remove();
}`

// accessibilityProblems returns the page's accessibility problems in a narrow, dark window and in a wide, light one.
func (b *tab) accessibilityProblems(axe string) (problems []string) {
	audit := func(scheme string, width int64, only ...string) {
		where := fmt.Sprint(width, " pixels, ", scheme)
		if b.emulate(scheme, width); eval[bool](b, `document.documentElement.scrollWidth > innerWidth`) {
			problems = append(problems, where+": overflow: the page is wider than the window")
		}

		if b.run(removeSimilarRows); axe != "" {
			problems = append(problems, eval[[]string](b, `axe.run({runOnly: %s, preload: false, selectors: false, resultTypes: ['violations']}).then((r) =>
				r.violations.map((v) => [%s, v.id, v.nodes[0].html.slice(0, 200), v.nodes[0].failureSummary].join(': ')))`, only, where)...)
		}
	}

	_, err := attempt(b, chromedp.Evaluate[bool](axe+";true"))
	check(b.t, err)
	b.run(`for (const d of $$('details')) d.open = true`)
	audit("dark", narrow, "color-contrast", "link-in-text-block", "scrollable-region-focusable", "target-size") // axe rules on color and size
	audit("light", wide, "wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa", "best-practice")
	return problems
}

func (s *site) accessible(t *testing.T) {
	axe := installAxe(t)
	b := s.admin(t, "search")
	b.run(`Object.assign($('h1').style, {color: '#222', width: '500px'}); $('h1').after(document.createElement('input'))`)

	got := strings.Join(b.accessibilityProblems(axe), "\n")
	if !strings.Contains(got, "overflow") || (axe != "" && (!strings.Contains(got, "dark: color-contrast") || !strings.Contains(got, "light: label"))) {
		t.Errorf("a deliberately broken page has the problems %q, want overflow, color-contrast and label", got)
	}

	s.eachPage(b, size(1, 4), func(name string) {
		for _, problem := range b.accessibilityProblems(axe) {
			t.Errorf("%s%s, %s", name, eval[string](b, `location.search`), problem)
		}
	})
}

func (s *site) firstView(t *testing.T) {
	b := s.admin(t, "search")
	b.do(command(network.SetCacheDisabled, network.SetCacheDisabledParams{CacheDisabled: true}))
	b.run(`sessionStorage.paused = 'yes'`)
	b.open("")

	// The shared worker adds no download: it uses the page's script, which browsers load from their cache.
	sizes := eval[map[string]int](b, `Object.fromEntries(performance.getEntries().filter((e) => e.transferSize).map((e) => [e.name, e.transferSize]))`)
	total := 0
	for _, bytes := range sizes {
		total += bytes
	}

	if len(sizes) != 3 || total > 60_000 {
		t.Errorf("the overview loads %v, want three files with at most 60 KB", sizes)
	}
}

func TestScreenshots(t *testing.T) {
	if *screenshots == "" {
		t.Skip("use make screenshots")
	}

	s := newSite(t)
	check(t, os.MkdirAll(*screenshots, 0o750))

	for round := range 100 { // charts need some history
		s.traffic(t, round)
		time.Sleep(300 * time.Millisecond)
	}

	b := s.admin(t, "")
	s.eachPage(b, 1, func(name string) {
		s.traffic(t, 0)
		b.run(`for (const d of $$('details.panel')) d.open = true`)

		for _, width := range []int64{narrow, wide} {
			for _, scheme := range []string{"dark", "light"} {
				b.emulate(scheme, width)
				png, err := attempt(b, chromedp.FullScreenshot(100))
				check(t, err)
				check(t, os.WriteFile(filepath.Join(*screenshots, fmt.Sprintf("%s.%s.%d.png", name, scheme, width)), png, 0o600))
			}
		}
	})
}
