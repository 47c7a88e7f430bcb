// Package ofrep serves the OpenFeature Remote Evaluation Protocol from the node's copy of the flags.
//
// It avoids the statuses 429 and 5xx, because after a single 429, some providers return the defaults of all flags for a
// while. The exception is a large request body for which the memory budget is exhausted.
package ofrep

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/sse"
	"github.com/holdfastdb/holdfast/rpc/types/flags/store"
)

const (
	flagsPath  = "/ofrep/v1/evaluate/flags"
	eventsPath = "/ofrep/v1/sse"

	// maxBody is the maximum size of a request in bytes. It is small enough for every connection to buffer one.
	maxBody = 64 << 10
	// A body larger than usualBody must reserve memory from the budget: parsed, it takes up to contextCopies times its size.
	usualBody, contextCopies = 2 << 10, 40
	// revisionWait is how long a refetch waits for a revision that another node has announced.
	revisionWait = time.Second
)

// Protocol declares OFREP to the node's HTTP server.
var Protocol = &serve.Protocol{
	Name: "OFREP", PlainNames: true,
	Prefix: "/ofrep/",
	NotReady: func(w http.ResponseWriter, r *http.Request, err error) {
		if r.URL.Path == eventsPath {
			sse.Start(w) // browsers reconnect after a stream has ended, but not after an error
			return
		}
		key, _ := keyOf(r)
		fail(w, http.StatusBadRequest, key, eval.CodeGeneral, err.Error())
	},
	Deny: deny,
}

func deny(w http.ResponseWriter, r *http.Request, err error) {
	status := http.StatusForbidden
	if serve.KindOf(err) == serve.Unauthenticated {
		status = http.StatusUnauthorized
	}
	key, _ := keyOf(r)
	fail(w, status, key, eval.CodeGeneral, err.Error())
}

// admit returns the set that a selector names. If the selector is invalid or access is denied, it writes an error and returns false.
func admit(w http.ResponseWriter, r *http.Request, selector string) (store.ID, bool) {
	id, err := store.ParseSelector(store.SelectorOf(r.Context(), selector))
	if err != nil {
		key, _ := keyOf(r)
		fail(w, http.StatusBadRequest, key, eval.CodeGeneral, err.Error())
	} else if err = serve.Allow(r.Context(), id.String()); err != nil {
		deny(w, r, err)
	}
	return id, err == nil
}

// Sets is the part of store.Store that OFREP uses.
type Sets interface {
	Set(store.ID) (set *eval.Set, changed <-chan struct{})
	Ready() bool
	Now() time.Time
}

// Node is the part of serve.Node that OFREP uses.
type Node interface {
	Topology() *catalog.Topology
	AskAny(ctx context.Context, topic string, request []byte) (resp []byte, ok bool)
	HandleGather(topic string, handler func(request []byte) ([]byte, error))
}

// Handler serves the paths of Protocol.
type Handler struct {
	node  Node
	sets  Sets
	count func(id store.ID, key, variant string)
}

// New returns a handler, and registers it for the requests that other nodes forward.
// The handler calls count for each variant that it serves.
func New(node Node, sets Sets, count func(id store.ID, key, variant string)) *Handler {
	h := &Handler{node: node, sets: sets, count: count}
	node.HandleGather(forwardTopic, h.serveForwarded)
	return h
}

// request is an evaluation request. Nodes forward it as JSON.
type request struct {
	Selector string
	// Key is empty for all flags.
	Key         string
	Body        []byte
	IfNoneMatch string
	// Revision is the revision of the event that caused the request, or 0.
	Revision uint32
}

// keyOf returns the flag key in the path, and reports whether the path is that of an evaluation.
func keyOf(r *http.Request) (key string, ok bool) {
	if key, ok := strings.CutPrefix(r.URL.Path, flagsPath+"/"); ok {
		return key, true
	}
	return "", r.URL.Path == flagsPath
}

func (h *Handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	key, evaluation := keyOf(r)
	method := http.MethodGet
	if evaluation {
		method = http.MethodPost
	}

	switch {
	case !evaluation && r.URL.Path != eventsPath:
		fail(w, http.StatusNotFound, "", eval.CodeGeneral, "unknown path: use "+flagsPath)
	case r.Method != method:
		w.Header().Set("Allow", method)
		fail(w, http.StatusMethodNotAllowed, key, eval.CodeGeneral, "wrong method: use "+method)
	case evaluation:
		h.serveEvaluation(w, r, key)
	default:
		h.serveEvents(w, r)
	}
}

func (h *Handler) serveEvaluation(w http.ResponseWriter, r *http.Request, key string) {
	id, ok := admit(w, r, r.Header.Get(store.SelectorHeader))
	if !ok {
		return
	}

	body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, maxBody))
	if errors.As(err, new(*http.MaxBytesError)) {
		err = fmt.Errorf("it has more than %d bytes", maxBody)
	}

	if err != nil {
		fail(w, http.StatusBadRequest, key, eval.CodeInvalidContext, "cannot read the body: "+err.Error())
		return
	}

	if err := serve.CheckValid(r.Context()); err != nil {
		deny(w, r, err)
		return
	}

	if len(body) > usualBody {
		if err := budget.From(r.Context()).Reserve(r.Context(), contextCopies*int64(len(body))); err != nil {
			w.Header().Set("Retry-After", "1")
			fail(w, http.StatusTooManyRequests, key, eval.CodeGeneral, err.Error())
			return
		}
	}

	req := &request{
		Selector: id.Selector(), Key: key, Body: body,
		IfNoneMatch: strings.Join(r.Header.Values("If-None-Match"), ","),
	}

	if revision, err := strconv.ParseUint(r.URL.Query().Get("flagConfigEtag"), 10, 32); err == nil {
		req.Revision = uint32(revision)
	}

	if h.sets.Ready() {
		h.respond(r.Context(), w, req)
		return
	}

	h.forward(r.Context(), w, req)
}

// setAt waits up to revisionWait for a set to reach a revision, and returns the set. Behind a load balancer, a refetch can
// reach a different node than the one that sent the event.
func (h *Handler) setAt(ctx context.Context, id store.ID, revision uint32) *eval.Set {
	set, changed := h.sets.Set(id)
	if set.Revision() >= revision {
		return set
	}

	ctx, cancel := context.WithTimeout(ctx, revisionWait)
	defer cancel()

	for set.Revision() < revision && ctx.Err() == nil {
		select {
		case <-changed:
			set, changed = h.sets.Set(id)
		case <-ctx.Done():
		}
	}
	return set
}
