package console

import (
	"strings"
	"testing"

	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/cdproto/input"
	"github.com/chromedp/chromedp/kb"
)

// tabTo presses Tab until the element that matches selector has the focus, and opens any details element that hides it. It fails
// the test if the focus is ever invisible.
func (b *tab) tabTo(selector string) {
	b.t.Helper()
	for range 200 {
		if eval[bool](b, `document.activeElement.matches(%s)`, selector) {
			return
		}
		if eval[bool](b, `document.activeElement.matches(%s)`, "details:not([open]):has("+selector+") > summary") {
			b.press(kb.Enter)
		}

		b.press(kb.Tab)
		b.checkFocus()
	}

	b.t.Fatalf("Tab does not lead to %s at %s", selector, b)
}

func (b *tab) checkFocus() {
	b.t.Helper()
	hidden := eval[string](b, `const e = document.activeElement, style = getComputedStyle(e), box = e.getBoundingClientRect();
		const outlined = style.outlineStyle !== 'none' && parseFloat(style.outlineWidth) >= 2;
		const inView = box.width > 1 && box.bottom > 0 && box.top < innerHeight && box.right > 0 && box.left < innerWidth;
		outlined && inView ? '' : e.outerHTML.slice(0, 200)`)
	if hidden != "" {
		b.t.Fatalf("the focus is not visible on %s at %s", hidden, b)
	}
}

func (b *tab) paste(text string) {
	b.do(command(input.InsertText, input.InsertTextParams{Text: text}))
}

// find searches for name in the command palette and opens the first hit.
func (b *tab) find(name string) {
	b.t.Helper()
	eventually(b.t, "find "+name, func() error { // retry, because a busy node may return incomplete results
		b.open("search")
		b.press("k", kb.ModifierCtrl)
		b.checkFocus()
		b.paste(name) // pasting triggers one search, not one for each key
		b.await(`$('#palette :is(.notice, .empty)') || $('#palette a')?.textContent.includes(%s)`, name)
		return expect(eval[bool](b, `!$('#palette :is(.notice, .empty)')`), "no hit, or parts are missing")
	})

	b.enter()
}

func (s *site) keyboardAlone(t *testing.T) {
	b := s.incognitoTab(t)
	b.open("")
	b.run(`sessionStorage.paused = 'yes'`) // pause live updates: a notice about a busy node would move the focused element
	b.await(`document.activeElement.name === 'key'`)
	b.paste(s.key)
	b.enter()

	b.find("thumbnails")
	b.tabTo(`form[action=queue-pause] button`)
	b.enter()
	if !s.queue(t, "thumbnails").Paused {
		t.Errorf("the queue is not paused at %s", b)
	}

	for _, variant := range []string{"off", "on"} {
		s.call(t, "PUT flags/shop/gift-cards", plainFlag, variant, "was "+variant)
	}
	b.find("gift-cards")
	b.tabTo(`a[href^=flag-history]`)
	b.enter()
	b.tabTo(`form[action=flag-revert] button`)
	b.enter()
	b.tabTo(`form[action=flag-revert] button`)
	b.enter()
	if got := string(s.call(t, "GET flags/shop/gift-cards", "")); !strings.Contains(got, "was off") {
		t.Errorf("the flag is %s, want its first revision; at %s", got, b)
	}

	b.open("queues")
	b.press("jjjk")
	b.checkFocus()
	want := eval[string](b, `$$('main tbody tr').filter((row) => row.checkVisibility())[1].querySelector('a').href`)
	b.enter()
	if got := eval[string](b, `location.href`); got != want {
		t.Errorf("j, j, j, k and Enter lead to %s, want %s", got, want)
	}
}

func (s *site) withoutJavaScript(t *testing.T) {
	b := s.incognitoTab(t)
	b.do(command(emulation.SetScriptExecutionDisabled, emulation.SetScriptExecutionDisabledParams{Value: true}))
	b.logIn(s.key, "links")
	if !eval[bool](b, `$('[data-opens=shortcuts]').hidden`) {
		t.Fatal("the page's script ran although JavaScript is disabled")
	}
	b.submit("link-create", "url", "https://example.com/no-script", "alias", "not valid")
	if got := eval[string](b, `$('[name=alias]').value`); b.status() != 400 || got != "not valid" {
		t.Errorf("got status %d and the alias %q, want 400 and the input; at %s", b.status(), got, b)
	}
	b.submit("link-create", "alias", "no-script")
	s.call(t, "GET links/no-script", "")

	b.open("search")
	b.submit("search", "q", "no-script")
	b.tabTo(`.hits a`)
	b.enter()
	b.tabTo(`a[href^=link-edit]`)
	b.enter()
	b.submit("link-delete")
	b.submit("link-delete", "_name", "no-script")
	if r, _ := s.try(t, "GET links/no-script", ""); r.status != 404 {
		t.Errorf("the deleted link has status %d, want 404; at %s", r.status, b)
	}
}
