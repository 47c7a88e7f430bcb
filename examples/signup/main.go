// Signup is a small HTTP service with sessions, a rate limit on logins, a feature flag and a background task.
// Start a cluster with "holdfast dev" before you run it.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/holdfastdb/holdfast/client"
)

func main() {
	cluster := flag.String("holdfast", "127.0.0.1:7400", "gRPC address of a Holdfast node")
	listen := flag.String("listen", "127.0.0.1:8080", "address of the HTTP server")
	flag.Parse()

	if err := run(*cluster, *listen); err != nil {
		log.Fatal(err)
	}
}

// run serves requests and sends mail until a signal arrives or one of the two fails.
func run(cluster, listen string) (err error) {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	c, err := client.Dial(ctx, client.Config{Addrs: []string{cluster}})
	if err != nil {
		return fmt.Errorf("connect to Holdfast: %w", err)
	}
	defer func() { err = errors.Join(err, c.Close()) }()

	if err := setUp(ctx, c); err != nil {
		return err
	}

	workerDone := make(chan error, 1)
	go func() {
		defer stop()
		workerDone <- newWorker(c, logMailer{}).Run(ctx)
	}()

	server := &http.Server{Addr: listen, Handler: newHandler(c, newAccounts(hashIterations)), ReadTimeout: 10 * time.Second}
	serverDone := make(chan error, 1)
	go func() {
		defer stop()
		serverDone <- server.ListenAndServe()
	}()

	<-ctx.Done()
	shutdownCtx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()

	err = errors.Join(server.Shutdown(shutdownCtx), <-workerDone)
	if serveErr := <-serverDone; !errors.Is(serveErr, http.ErrServerClosed) {
		return errors.Join(serveErr, err)
	}
	return err
}
