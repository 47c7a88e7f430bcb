package console

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"strings"
	"sync"
	"testing"

	"github.com/chromedp/cdproto/cdp"
	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/cdproto/input"
	"github.com/chromedp/cdproto/log"
	"github.com/chromedp/cdproto/page"
	"github.com/chromedp/cdproto/runtime"
	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"github.com/holdfastdb/holdfast/internal/testenv"
)

// Widths of the browser window in pixels: a desktop screen and a phone.
const wide, narrow = 1280, 390

func startChromium(t *testing.T) context.Context {
	for _, name := range []string{"chromium-headless-shell", "chrome-headless-shell", "chromium", "google-chrome"} {
		path, err := exec.LookPath(name)
		if err != nil {
			continue
		}

		ctx, stop := chromedp.NewExecAllocator(context.Background(), append(chromedp.DefaultExecAllocatorOptions[:],
			chromedp.ExecPath(path), chromedp.NoSandbox, chromedp.DisableGPU, chromedp.StartTimeout(timeout),
			chromedp.Flag("no-proxy-server", true), chromedp.Flag("host-resolver-rules", "MAP evil.example 127.0.0.1"))...)
		t.Cleanup(stop)

		ctx, stop = chromedp.NewContext(ctx)
		t.Cleanup(stop)
		check(t, chromedp.Do(ctx))
		return ctx
	}

	const missing = "Chromium (Debian: chromium-headless-shell)"
	if *full || *screenshots != "" {
		t.Fatal(missing, "is not installed")
	}

	testenv.SkipMissing(t, missing)
	return nil
}

// tab is a browser tab. Its test fails if a script throws or the Content Security Policy blocks something.
type tab struct {
	t    *testing.T
	ctx  context.Context
	base string // the URL of the console
	// allowIncomplete makes the tab accept pages with missing parts instead of reloading them.
	allowIncomplete bool

	mu      sync.Mutex
	reports []string // exceptions and console errors
}

func newTab(parent context.Context, t *testing.T, base string, options ...chromedp.ContextOption) *tab {
	b := &tab{t: t, base: base}
	ctx, stop := chromedp.NewContext(parent, append(options, chromedp.WithListener(b.recordEvent))...)
	b.ctx = ctx
	t.Cleanup(func() {
		stop()
		for _, report := range b.takeReports() {
			t.Errorf("the browser reports: %s", report)
		}
	})

	check(t, chromedp.Do(ctx)) // the tab lives as long as the context of its first action
	b.do(command(emulation.SetFocusEmulationEnabled, emulation.SetFocusEmulationEnabledParams{Enabled: true}))
	b.emulate("light", wide)
	return b
}

// sibling opens a tab with the same cookies, connections and shared worker.
func (b *tab) sibling() *tab { return newTab(b.ctx, b.t, b.base) }

// recordEvent adds uncaught exceptions and console errors to b.reports.
func (b *tab) recordEvent(event any) {
	b.mu.Lock()
	defer b.mu.Unlock()

	switch e := event.(type) {
	case *runtime.EventExceptionThrown:
		b.reports = append(b.reports, withJSON("%s", []any{e.ExceptionDetails}))
	case *log.EventEntryAdded:
		if e.Entry.Level == "error" && e.Entry.Source != "network" { // tests check statuses themselves
			b.reports = append(b.reports, e.Entry.URL+": "+e.Entry.Text)
		}
	}
}

func (b *tab) takeReports() (reports []string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	reports, b.reports = b.reports, nil
	return reports
}

// command wraps a DevTools protocol command as an action that discards the result.
func command[P, R any](c cdp.Command[P, R], params P) chromedp.Action[chromedp.Void] {
	return chromedp.Func(func(ctx context.Context, _ *chromedp.Target) error {
		_, err := chromedp.Call(ctx, c, params)
		return err
	})
}

// attempt runs an action in the tab with a timeout, and returns its error instead of failing the test.
func attempt[T any](b *tab, action chromedp.Action[T]) (T, error) {
	ctx, cancel := context.WithTimeout(b.ctx, timeout)
	defer cancel()
	return chromedp.Run(ctx, action)
}

func (b *tab) do(steps ...chromedp.Action[chromedp.Void]) {
	b.t.Helper()
	_, err := attempt(b, chromedp.Steps(steps...))
	check(b.t, err)
}

// script evaluates JavaScript, which can use $ and $$. Each %s is replaced by the JSON encoding of a value.
func script[T any](code string, values []any) chromedp.Action[T] {
	const helpers = `const $ = (s) => document.querySelector(s), $$ = (s) => [...document.querySelectorAll(s)];`
	return chromedp.Evaluate[T]("{"+helpers+withJSON(code, values)+"}", chromedp.EvalAwaitPromise)
}

func eval[T any](b *tab, code string, values ...any) T {
	b.t.Helper()
	v, err := attempt(b, script[T](code, values))
	if err != nil {
		b.t.Fatalf("%s: %v\n%s", withJSON(code, values), err, b)
	}
	return v
}

func (b *tab) run(code string, values ...any) {
	b.t.Helper()
	eval[bool](b, code+"; true", values...)
}

// String returns the URL and the text of the page.
func (b *tab) String() string {
	text, err := attempt(b, script[string](`location.href + '\n' + ($('main') ?? document.body).innerText.slice(0, 1500)`, nil))
	if err != nil {
		return err.Error()
	}
	return text
}

// await waits until a JavaScript condition is true. The tab may navigate to another page in the meantime.
func (b *tab) await(condition string, values ...any) {
	b.t.Helper()
	eventually(b.t, "wait for "+withJSON(condition, values), func() error {
		ok, err := attempt(b, script[bool]("Boolean("+condition+")", values))
		return errors.Join(err, expect(ok, "at %s", b))
	})
}

func (b *tab) awaitText(text string) {
	b.t.Helper()
	b.await(`$('main').textContent.includes(%s)`, text)
}

func (b *tab) emulate(scheme string, width int64) {
	b.do(chromedp.EmulateViewport(width, 800), command(emulation.SetEmulatedMedia, emulation.SetEmulatedMediaParams{
		Features: []*emulation.MediaFeature{{Name: "prefers-color-scheme", Value: scheme}, {Name: "prefers-reduced-motion", Value: "reduce"}},
	}))
}

const navigation = `performance.getEntriesByType('navigation')[0]`

func (b *tab) status() int { return eval[int](b, navigation+`.responseStatus`) }

// navigate calls trigger, which must start a navigation, and waits until the next page has loaded, even if it is an error page.
func (b *tab) navigate(trigger func()) {
	b.t.Helper()
	b.run(`window.previous = true`)
	trigger()
	b.await(`!window.previous && document.readyState === 'complete'`)
}

func (b *tab) goTo(url string) {
	b.t.Helper()
	b.navigate(func() { b.do(command(page.Navigate, page.NavigateParams{URL: url})) })
}

// awaitCompletePage reloads the page until it is complete, because on a busy machine a page omits the parts that time out. Reloading may
// resubmit a form, which is idempotent.
func (b *tab) awaitCompletePage() {
	b.t.Helper()
	eventually(b.t, "wait for a complete page", func() error {
		err := expect(!isTransient(b.status()) && (b.allowIncomplete || eval[bool](b, `!$('#problems .warn')`)), "at %s", b)
		if err != nil {
			b.navigate(func() { b.do(command(page.Reload, page.ReloadParams{})) })
		}
		return err
	})
}

// open navigates to a URL relative to the console, and waits for a complete page.
func (b *tab) open(url string) {
	b.t.Helper()
	b.goTo(b.base + url)
	b.awaitCompletePage()
}

// press types keys. Unlike chromedp.KeyEvent, it sends the text with the keydown event, so that a page can suppress it.
func (b *tab) press(keys string, modifiers ...chromedp.Modifier) {
	b.t.Helper()
	for _, key := range keys {
		events := kb.Encode(key)
		down, up := events[0], events[len(events)-1]
		if len(modifiers) == 0 {
			down.Text = events[1].Text
		}
		chromedp.KeyModifiers(modifiers...)(down)
		b.do(command(input.DispatchKeyEvent, *down), command(input.DispatchKeyEvent, *up))
	}
}

// enter presses Enter and waits for the next page.
func (b *tab) enter() {
	b.t.Helper()
	b.navigate(func() { b.press(kb.Enter) })
	b.awaitCompletePage()
}

// submit fills in the first form with the given action and presses its button. fields contains alternating names and values.
func (b *tab) submit(action string, fields ...string) {
	b.t.Helper()
	form := fmt.Sprintf("form[action=%q]", action)
	b.await(`$(%s)`, form)

	// One script does all of it, so that no live update comes between the steps.
	b.navigate(func() {
		b.run(`const form = $(%s), fields = %s ?? [];
			while (fields.length) form.elements[fields.shift()].value = fields.shift();
			form.querySelector('button').click()`, form, fields)
	})

	b.awaitCompletePage()
}

// logIn opens url, submits the login form with key, and checks that the console then redirects back to url.
func (b *tab) logIn(key, url string) *tab {
	b.t.Helper()
	b.open(url)
	b.submit("login", "key", key)
	if at := eval[string](b, `location.href`); !strings.HasPrefix(at, b.base+url) {
		b.t.Fatalf("the login leads to %s\nwant %s", b, url)
	}
	return b
}

// follow waits for a link with the given text, and clicks it.
func (b *tab) follow(text string) {
	b.t.Helper()
	const link = `$$('a').find((a) => a.textContent.trim() === %s)`
	b.await(link, text)
	b.navigate(func() { b.run(link+`.click()`, text) })
	b.awaitCompletePage()
}
