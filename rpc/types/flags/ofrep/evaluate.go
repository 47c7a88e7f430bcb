package ofrep

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"iter"
	"net/http"
	"net/url"
	"strings"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/types/flags/store"
)

// evaluation is the result for one flag, or an error. Without a value, the client uses its own default.
type evaluation struct {
	Key          string          `json:"key,omitempty"`
	Value        json.RawMessage `json:"value,omitempty"`
	Variant      string          `json:"variant,omitempty"`
	Reason       string          `json:"reason,omitempty"`
	ErrorCode    string          `json:"errorCode,omitempty"`
	ErrorDetails string          `json:"errorDetails,omitempty"`
	Metadata     map[string]any  `json:"metadata,omitempty"`
}

func evaluationOf(key string, r eval.Result) evaluation {
	if r.ErrorCode != "" {
		return evaluation{Key: key, ErrorCode: r.ErrorCode, ErrorDetails: r.ErrorDetails, Metadata: r.Metadata}
	}
	return evaluation{Key: key, Value: json.RawMessage(r.JSON), Variant: r.Variant, Reason: r.Reason, Metadata: r.Metadata}
}

// writeEvaluation writes e as a JSON response.
func writeEvaluation(w http.ResponseWriter, status int, e evaluation) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(e) // an error means that the client has disconnected
}

// writeError writes an OFREP error response.
func writeError(w http.ResponseWriter, status int, key, code, details string) {
	writeEvaluation(w, status, evaluation{Key: key, ErrorCode: code, ErrorDetails: details})
}

// parseBody returns the evaluation context in a body. Like flagd, it accepts an empty body.
func parseBody(body []byte) (map[string]any, error) {
	var fields struct {
		Context json.RawMessage `json:"context"`
	}
	if len(bytes.TrimSpace(body)) > 0 && json.Unmarshal(body, &fields) != nil {
		return nil, errors.New(`the body is not a JSON object: send {"context": {...}}`)
	}
	return eval.ParseContext(fields.Context)
}

// respond evaluates a request against the node's own copy of the flags and writes the response.
func (h *Handler) respond(ctx context.Context, w http.ResponseWriter, req *request) {
	id, err := store.ParseSelector(req.Selector)
	if err != nil {
		writeError(w, http.StatusBadRequest, req.Key, eval.CodeGeneral, err.Error())
		return
	}

	attributes, err := parseBody(req.Body)
	if err != nil {
		writeError(w, http.StatusBadRequest, req.Key, eval.CodeInvalidContext, err.Error())
		return
	}

	set := h.setAt(ctx, id, req.Revision)
	if req.Key == "" {
		h.respondBulk(ctx, w, id, set, attributes, req.IfNoneMatch)
		return
	}

	result := set.Evaluate(req.Key, attributes, h.sets.Now())
	if result.ErrorCode != eval.CodeFlagNotFound {
		h.countUsage(id, req.Key, result.Variant)
	}

	switch e := evaluationOf(req.Key, result); e.ErrorCode {
	case "":
		writeEvaluation(w, http.StatusOK, e)
	case eval.CodeFlagNotFound:
		e.ErrorDetails = fmt.Sprintf("no such flag in %s; the header %s chooses the flag set", id, store.SelectorHeader)
		writeEvaluation(w, http.StatusNotFound, e)
	default:
		writeEvaluation(w, http.StatusBadRequest, e)
	}
}

// respondBulk streams each result as it is computed, so that the response for a large set is never buffered.
func (h *Handler) respondBulk(ctx context.Context, w http.ResponseWriter, id store.ID, set *eval.Set, attributes map[string]any, ifNoneMatch string) {
	now := h.sets.Now()
	results := func(yield func(string, eval.Result) bool) {
		for key, r := range set.EvaluateAll(attributes, now) {
			if ctx.Err() != nil || !yield(key, r) {
				return
			}
		}
	}

	tag := h.etag(id, set, attributes, results)
	w.Header().Set("ETag", `"`+tag+`"`)
	if strings.Contains(ifNoneMatch, tag) { // also matches a list of tags, or a tag that a compressing proxy has altered
		w.WriteHeader(http.StatusNotModified)
		return
	}

	w.Header().Set("Content-Type", "application/json")
	_, _ = io.WriteString(w, `{"flags":[`)

	encoder := json.NewEncoder(w)
	separator := ""
	for key, r := range results {
		_, _ = io.WriteString(w, separator)
		if encoder.Encode(evaluationOf(key, r)) != nil {
			return
		}
		h.countUsage(id, key, r.Variant)
		separator = ","
	}

	if ctx.Err() != nil {
		return // leave the JSON unterminated, so that the client cannot mistake a partial list for a full one
	}

	_, _ = fmt.Fprintf(w, `],"metadata":{"flagSetId":%q,"revision":%d},"eventStreams":[{"type":"sse","endpoint":{"requestUri":%q}}]}`+"\n",
		id, set.Revision(), eventsPath+"?selector="+url.QueryEscape(id.Selector()))
}

// etag returns the ETag of a bulk response: a hash of all inputs of the evaluation, which is the same on all nodes. If any
// flag depends on time, the results are hashed too, so that the tag changes when a result does.
func (h *Handler) etag(id store.ID, set *eval.Set, attributes map[string]any, results iter.Seq2[string, eval.Result]) string {
	hash := sha256.New()
	if t := h.node.Topology(); t != nil { // revision numbers are unique only within one cluster
		_, _ = io.WriteString(hash, t.Cluster.ID)
	}

	_, _ = fmt.Fprintln(hash, id.Selector(), set.Revision())
	_ = json.NewEncoder(hash).Encode(attributes) // sorts keys; cannot fail for values from JSON

	if set.DependsOnTime() {
		for _, r := range results {
			_, _ = fmt.Fprintf(hash, "%q %s %s", r.Variant, r.Reason, r.ErrorCode)
		}
	}
	return fmt.Sprintf("%d-%x", set.Revision(), hash.Sum(nil)[:16])
}
