package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/mail"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/client/limits/httplimit"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/client/sessions/httpsession"
)

const (
	project  = "signup"
	openFlag = "open" // whether new users may sign up

	loginPolicy = "signup-login"
	loginLimit  = 5
	loginWindow = time.Hour

	idleTimeout     = 30 * time.Minute
	absoluteTimeout = 12 * time.Hour
)

// setUp creates the rate-limit policy and the flag. If they exist, it keeps them, so a restart does not undo an operator's changes.
func setUp(ctx context.Context, c *client.Client) error {
	_, err := c.Limits().CreatePolicy(ctx, loginPolicy, limits.PolicyConfig{Limit: loginLimit, Window: loginWindow})
	if err != nil && !errors.Is(err, client.ErrConflict) {
		return fmt.Errorf("create the login policy: %w", err)
	}

	ifMissing := &flags.WriteOptions{IfRevision: new(uint32(0))}
	_, err = c.Flags().Set(project, nil).Put(ctx, openFlag, flags.Boolean(true), ifMissing)
	if err != nil && !errors.Is(err, client.ErrConflict) {
		return fmt.Errorf("create the flag: %w", err)
	}
	return nil
}

type service struct {
	holdfast *client.Client
	accounts *accounts
	guard    *httpsession.Guard
}

func newHandler(c *client.Client, a *accounts) http.Handler {
	// Insecure allows cookies without TLS. Remove it in production.
	guard := httpsession.New(c.Sessions(), &httpsession.Options{Insecure: true})
	s := &service{holdfast: c, accounts: a, guard: guard}

	// By default, a limiter fails open, which would allow guessing passwords during an outage.
	limiter := httplimit.New(c.Limits(), byAccount, &httplimit.Options{FailClosed: true})

	mux := http.NewServeMux()
	mux.HandleFunc("POST /signup", s.signUp)
	mux.Handle("POST /login", limiter.Wrap(http.HandlerFunc(s.logIn)))
	mux.Handle("GET /me", guard.Wrap(http.HandlerFunc(s.me)))
	return http.NewCrossOriginProtection().Handler(mux)
}

// byAccount counts login attempts per account. Because it names the policy, the policy needs no assignment.
func byAccount(r *http.Request) (limits.Request, bool) {
	return limits.Request{Client: r.PostFormValue("email"), Policies: []string{loginPolicy}}, true
}

func (s *service) signUp(w http.ResponseWriter, r *http.Request) {
	email := r.PostFormValue("email")
	password := r.PostFormValue("password")
	if address, err := mail.ParseAddress(email); err != nil || address.Address != email || password == "" {
		http.Error(w, "an e-mail address and a password are required", http.StatusBadRequest)
		return
	}

	if !s.holdfast.Flags().Set(project, nil).Bool(r.Context(), openFlag, false, flags.Context{"targetingKey": email}) {
		http.Error(w, "signup is closed", http.StatusForbidden)
		return
	}

	err := s.accounts.create(email, password)
	if errors.Is(err, errTaken) {
		http.Error(w, err.Error(), http.StatusConflict)
		return
	}
	if err != nil {
		fail(w, err)
		return
	}

	// The account exists now, so the signup succeeds even without its mail.
	if err := enqueueWelcome(context.WithoutCancel(r.Context()), s.holdfast, email); err != nil {
		slog.Error("cannot enqueue the welcome mail", "err", err)
	}
	w.WriteHeader(http.StatusCreated)
}

func (s *service) logIn(w http.ResponseWriter, r *http.Request) {
	email := r.PostFormValue("email")
	ok, err := s.accounts.verify(email, r.PostFormValue("password"))
	if err != nil {
		fail(w, err)
		return
	}
	if !ok {
		http.Error(w, "wrong e-mail address or password", http.StatusUnauthorized)
		return
	}

	opts := &sessions.CreateOptions{IdleTimeout: idleTimeout, AbsoluteTimeout: absoluteTimeout}
	tokens, err := s.holdfast.Sessions().Create(r.Context(), email, opts)
	if err != nil {
		fail(w, err)
		return
	}

	s.guard.SetCookie(w, tokens)
	w.WriteHeader(http.StatusNoContent)
}

func (s *service) me(w http.ResponseWriter, r *http.Request) {
	session, ok := httpsession.FromContext(r.Context())
	if !ok {
		fail(w, errors.New("the route has no session guard"))
		return
	}

	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	if _, err := fmt.Fprintln(w, session.UserID); err != nil {
		slog.Warn("cannot write the response", "err", err)
	}
}

// fail logs an error that is not the user's fault, and keeps its details out of the response.
func fail(w http.ResponseWriter, err error) {
	slog.Error("request failed", "err", err)
	http.Error(w, "try again later", http.StatusServiceUnavailable)
}
