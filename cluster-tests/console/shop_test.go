package console

import (
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

// startProgram runs a program until the test ends.
func startProgram(t *testing.T, program string, args ...string) *testproc.Process {
	cmd := exec.CommandContext(t.Context(), program, args...)
	cmd.Stderr = t.Output()
	return testproc.MustStart(t, cmd)
}

func TestExampleShopUsesEveryDataType(t *testing.T) {
	chromium := startChromium(t)
	dir := t.TempDir()
	holdfast, err := testproc.Build(t.Context(), dir, "-ldflags=-s")
	check(t, err)
	run(t, "../..", "go", "build", "-ldflags=-s", "-o", dir, "./examples/shop")

	dev := startProgram(t, holdfast, "dev", "--data", filepath.Join(dir, "data"), "--http", testproc.AnyPort, "--grpc", testproc.AnyPort)
	addr := dev.Addr(t, "grpc")
	shop := startProgram(t, filepath.Join(dir, "shop"), "--addr", addr, "--listen", testproc.AnyPort, "--public-url", "http://"+dev.Addr(t, "http"))
	url := shop.AwaitLog(t, `the shop is at (\S+)\n`)[1]
	b := newTab(chromium, t, url)
	shows := func(path, text string) {
		t.Helper()
		eventually(t, "open "+path, func() error {
			b.open(path)
			return expect(eval[bool](b, `document.body.textContent.includes(%s)`, text), "%q is missing at %s", text, b)
		})
	}

	shows("/", "Shipping is free")
	b.submit("/login", "user", "ann")
	b.awaitText("Hello, ann")
	shows("/?q=esspreso", "Espresso Cups, 18 euros, 2 left")
	sendOrder := func(id string, want int) {
		t.Helper()
		got := eval[int](b, `(() => {
			const fields = new URLSearchParams(new FormData($('[action="/buy"]'))), request = new XMLHttpRequest()
			fields.set('order', %s || fields.get('order'))
			request.open('POST', '/buy', false)
			request.send(fields)
			return request.status
		})()`, id)

		check(t, expect(got == want, "the order %q got the status %d, want %d", id, got, want))
	}
	sendOrder("not an id", 400)
	sendOrder("", 200)
	b.submit("/buy") // the same form again, which must not reduce the stock a second time
	b.awaitText("Your Espresso Cups is on its way")
	b.awaitText("Espresso Cups, 18 euros, 1 left")

	// A stream in each of six tabs would use up the browser's connections to Holdfast.
	for range 6 {
		idle := b.sibling()
		idle.open("/")
		idle.awaitText("1 unread")
	}

	// What happens to the inbox in one tab shows in the other, without a reload.
	other := b.sibling()
	other.open("/")
	other.awaitText("1 unread")
	b.follow("Your Espresso Cups is on its way")
	b.await(`document.body.textContent.includes('Espresso Cups: 18 euros')`)
	other.awaitText("0 unread")

	b.open("/")
	b.awaitText("is on its way")
	other.run(`$('[data-action="archive"]').click()`)
	b.await(`!$('#inbox li')`)

	b.awaitText("Invoice for Espresso Cups")
	invoice := eval[string](b, `$('a[href^="/invoices/"]').pathname`)
	shows(invoice, "Espresso Cups: 18 euros")
	b.await(`location.pathname.startsWith('/api/v1/signed/')`)

	b.open("/")
	b.navigate(func() { b.run(`$('[formaction]').click()`) })
	b.await(`document.body.textContent.startsWith('http://')`)
	b.open("/")
	b.submit("/logout")
	shows(invoice, "not found")

	for line, want := range map[string]string{
		"link list":                          `q=Desk\+Lamp`,
		"kv get last-search:ann":             `esspreso`,
		"limit status --ip 127.0.0.1":        `shop .*300 per 1m`,
		"activity person webshop ann":        `Order Completed`,
		"metric query shop_requests_total>9": `instance=`,
	} {
		eventually(t, line, func() error {
			out, _ := exec.CommandContext(t.Context(), holdfast, append(strings.Fields(line), "--addr", addr)...).CombinedOutput()
			return expect(regexp.MustCompile(want).Match(out), "got %s, want %s", out, want)
		})
	}
}
