// Command shop is a web application that keeps all its state in Holdfast.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/signal"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/limits/httplimit"
	"github.com/holdfastdb/holdfast/client/sessions/httpsession"
)

// name is the name of the shop's rate-limit policy, queue, file space, activity project and autocomplete index.
const name = "webshop"

type shop struct {
	holdfast *client.Client
	guard    *httpsession.Guard
	url      string
	// publicURL is where browsers reach Holdfast.
	publicURL string
	requests  atomic.Int64
}

func main() {
	addr := flag.String("addr", "127.0.0.1:7400", "gRPC address of a node; the API key is in $HOLDFAST_API_KEY")
	listen := flag.String("listen", "127.0.0.1:8080", "address of the shop")
	publicURL := flag.String("public-url", "http://127.0.0.1:7480", "URL at which browsers reach Holdfast, for the inbox")
	flag.Parse()

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	err := run(ctx, *addr, *listen, *publicURL)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "shop:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, addr, listen, publicURL string) error {
	c, err := client.Dial(ctx, client.Config{Addrs: []string{addr}, APIKey: os.Getenv("HOLDFAST_API_KEY"), Timeout: 5 * time.Second})
	if err != nil {
		return err
	}
	defer c.Close()

	if err := setUp(ctx, c); err != nil {
		return fmt.Errorf("create the settings: %w", err)
	}

	listener, err := new(net.ListenConfig).Listen(ctx, "tcp", listen)
	if err != nil {
		return err
	}

	guard := httpsession.New(c.Sessions(), &httpsession.Options{
		Optional: true, // anonymous visitors may browse
		Insecure: true, // the example has no TLS
	})
	s := &shop{holdfast: c, guard: guard, url: "http://" + listener.Addr().String(), publicURL: publicURL}
	server := &http.Server{Handler: s.routes(), ReadHeaderTimeout: 10 * time.Second}
	fmt.Println("the shop is at", s.url)

	group, ctx := errgroup.WithContext(ctx)
	context.AfterFunc(ctx, func() { _ = server.Close() }) // makes Serve return
	group.Go(func() error { return s.runWorker(ctx) })
	group.Go(func() error { return s.pushMetrics(ctx) })
	group.Go(func() error {
		if err := server.Serve(listener); !errors.Is(err, http.ErrServerClosed) {
			return err
		}
		return nil
	})
	return group.Wait()
}

func (s *shop) routes() http.Handler {
	mux := http.NewServeMux()
	mux.Handle("GET /{$}", s.handle(s.home))
	mux.Handle("POST /share", s.handle(s.share))
	mux.Handle("POST /login", s.handle(s.logIn))
	mux.Handle("POST /logout", s.handle(s.logOut))
	mux.Handle("POST /buy", s.handle(s.buy))
	mux.Handle("GET /invoices/{id}", s.handle(s.invoice))
	mux.Handle("GET /inbox.js", s.handle(serveInboxScript))
	mux.Handle("POST /inbox/tickets", s.handle(s.inboxTickets))
	limiter := httplimit.New(s.holdfast.Limits(), httplimit.ByIP, nil)
	return limiter.Wrap(http.NewCrossOriginProtection().Handler(s.guard.Wrap(mux)))
}

// handle wraps a page handler: it counts the request and maps a returned error to an HTTP response.
func (s *shop) handle(page func(http.ResponseWriter, *http.Request) error) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		s.requests.Add(1)
		switch err := page(w, r); {
		case err == nil:
		case errors.Is(err, client.ErrInvalid):
			http.Error(w, "Please check what you have entered.", http.StatusBadRequest)
		case errors.Is(err, client.ErrNotFound):
			http.NotFound(w, r)
		default:
			slog.Error("request failed", "route", r.Pattern, "error", err)
			http.Error(w, "Please try again in a moment.", http.StatusServiceUnavailable)
		}
	}
}

// pushMetrics pushes the request count every few seconds until ctx is done.
func (s *shop) pushMetrics(ctx context.Context) error {
	for tick := time.Tick(5 * time.Second); ; {
		sample := fmt.Sprintf("shop_requests_total{instance=%q} %d", s.url, s.requests.Load())
		if _, err := s.holdfast.Metrics().Database("").Push(ctx, sample, nil); err != nil && ctx.Err() == nil {
			slog.Warn("cannot push metrics", "error", err)
		}

		select {
		case <-tick:
		case <-ctx.Done():
			return nil
		}
	}
}
