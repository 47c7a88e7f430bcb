package console

import (
	"context"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
)

// addQueue creates a queue by enqueuing a task, which adds a row to the "queues" page.
func (s *site) addQueue(t *testing.T, name string) {
	s.call(t, "POST queues/"+name+"/tasks", `{}`)
}

func (b *tab) awaitLive() { b.await(`$('#live-switch').className === 'ok'`) }

// tenTabs checks that ten tabs all receive live updates. Browsers open at most six HTTP/1.1 connections to a host, so with one
// event stream per tab, the seventh tab would block.
func (s *site) tenTabs(t *testing.T) {
	tabs := []*tab{s.admin(t, "domains")}
	for len(tabs) < 10 {
		b := tabs[0].sibling()
		b.open("domains")
		tabs = append(tabs, b)
	}

	if got := eval[string](tabs[9], navigation+`.nextHopProtocol`); got != "http/1.1" {
		t.Fatalf("the protocol is %s, want http/1.1", got)
	}

	s.call(t, "POST link-domains", `{"name": "seen-in-ten-tabs.example.com"}`)
	begin := time.Now()

	for _, b := range tabs {
		b.awaitText("seen-in-ten-tabs")
	}

	checkDuration(t, "showing a change in ten tabs", time.Since(begin), 1500*time.Millisecond)
}

func (s *site) typing(t *testing.T) {
	b := s.admin(t, "queues")
	b.do(chromedp.EmulateViewport(wide, 300))
	b.press("/mal" + kb.ArrowLeft)
	b.run(`window.field = document.activeElement; window.row = $('tr[data-key=mail]'); 
		scrollBy(0, field.getBoundingClientRect().top - 80)`)
	s.addQueue(t, "a-first-row")
	b.awaitText("a-first-row")
	b.press("i")
	s.addQueue(t, "a-second-row")
	b.awaitText("a-second-row")

	type state struct {
		Text                              string
		Caret                             int
		Focus, SameRow, Scrolled, InPlace bool
	}

	// Retry, because a temporary notice about a busy node can shift the field.
	eventually(t, "compare the page", func() error {
		got := eval[state](b, `({Text: field.value, Caret: field.selectionStart, Focus: field === document.activeElement, SameRow: row.isConnected,
		Scrolled: scrollY > 0, InPlace: Math.abs(field.getBoundingClientRect().top - 80) < 2})`)
		want := state{"mail", 3, true, true, true, true}
		return expect(got == want, "got %+v, want %+v", got, want)
	})
}

func (s *site) endOfLogin(t *testing.T) {
	for name, endLogin := range map[string]func(t *testing.T, first *tab){
		"logout":      func(_ *testing.T, first *tab) { first.submit("logout") },
		"revoked-key": func(t *testing.T, _ *tab) { s.call(t, "DELETE keys/revoked-key", "") },
		"ended-elsewhere": func(t *testing.T, _ *tab) {
			list := decode[struct{ Logins []struct{ ID, Person string } }](t, s.call(t, "GET logins", ""))
			for _, login := range list.Logins {
				if login.Person == "ended-elsewhere" {
					s.call(t, "DELETE logins/"+login.ID, "")
				}
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			first := s.incognitoTab(t)
			first.base = "http://" + s.n3.HTTP + "/console/" // REST calls go to another node
			key := s.newKey(t, name, name, "read")
			first.logIn(key, "search")

			live := first.sibling()
			static := first.sibling()
			static.open("roles")
			live.open("domains")
			live.awaitLive()
			endLogin(t, first)

			begin := time.Now()
			for _, b := range []*tab{live, static} {
				b.await(`$('form[action=login]')`)
			}

			checkDuration(t, "asking for a login", time.Since(begin), time.Second)
		})
	}
}

func (s *site) behindProxy(t *testing.T) {
	for name, to := range map[string]struct{ host, path string }{"keeps-path": {s.n2.HTTP, proxyPath}, "changes-path": {s.n1.HTTP, "/console/"}} {
		t.Run(name, func(t *testing.T) {
			mux := http.NewServeMux()
			mux.HandleFunc("/", func(_ http.ResponseWriter, r *http.Request) { t.Errorf("the browser asks for %s", r.URL) })
			mux.Handle(proxyPath, &httputil.ReverseProxy{ErrorLog: log.New(io.Discard, "", 0), Rewrite: func(r *httputil.ProxyRequest) {
				r.Out.URL.Scheme, r.Out.URL.Host, r.Out.URL.Path = "http", to.host, to.path+strings.TrimPrefix(r.In.URL.Path, proxyPath)
				r.SetXForwarded()
			}})
			proxy := httptest.NewUnstartedServer(mux)
			proxy.Config.BaseContext = func(net.Listener) context.Context { return t.Context() } // closes the event stream
			proxy.Start()
			t.Cleanup(proxy.Close)

			b := s.incognitoTab(t)
			queue := fmt.Sprint("proxy-", name)
			b.base = proxy.URL + proxyPath
			b.logIn(s.key, "")
			b.follow("Queues")
			s.addQueue(t, queue)
			b.follow(queue)
			b.submit("queue-pause")
			if !s.queue(t, queue).Paused {
				t.Errorf("the queue is not paused at %s", b)
			}
		})
	}
}
