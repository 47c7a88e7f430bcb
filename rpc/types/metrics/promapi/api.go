// Package promapi serves the Prometheus HTTP API for queries, series, metadata, rules and alerts.
package promapi

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"mime"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/common/model"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/database"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/query"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/rules"
)

// API implements the endpoints. It is safe for concurrent use.
type API struct {
	Databases *database.Set
	Engine    *query.Engine
	Rules     *rules.Runner
}

// endpoint returns the "data" field of a response. It must read all its parameters before it checks call.Err, which reports the first
// invalid one.
type endpoint func(*API, *call) (data any, _ error)

func endpoints() map[string]endpoint {
	all := map[string]endpoint{
		"GET /api/v1/label/{name}/values": (*API).labelValues, "GET /api/v1/metadata": (*API).metadata,
		"GET /api/v1/rules": (*API).rules, "GET /api/v1/alerts": (*API).alerts,
		"GET /api/v1/status/buildinfo": (*API).buildInfo, "GET /api/v1/status/tsdb": (*API).tsdbStatus,
	}

	for path, e := range map[string]endpoint{"query": (*API).instantQuery, "query_range": (*API).rangeQuery, "series": (*API).series, "labels": (*API).labelNames} {
		all["GET /api/v1/"+path], all["POST /api/v1/"+path] = e, e
	}
	return all
}

// Patterns returns the http.ServeMux patterns of all routes, sorted.
func Patterns() []string { return slices.Sorted(maps.Keys(endpoints())) }

// Handler returns the handler for a pattern.
func (a *API) Handler(pattern string) serve.Handler {
	e := endpoints()[pattern]
	return func(w http.ResponseWriter, r *http.Request) error {
		c, err := a.begin(r)
		var data any
		if err == nil {
			data, err = e(a, c)
		}

		switch {
		case serve.IsDenial(err):
			return err
		case err != nil:
			writeError(w, err)
		default:
			c.write(w, data)
		}
		return nil
	}
}

// call is one API request. Its methods record the first invalid parameter in Err.
type call struct {
	*http.Request
	check.Fields
	database database.Database
	// unreadParams holds the parameters that the endpoint has not asked for.
	unreadParams    url.Values
	warnings, infos []string
}

// begin authorizes a request, parses its parameters and resolves its database.
func (a *API) begin(r *http.Request) (*call, error) {
	name, err := database.Resolve(r.Context(), serve.Read, r.Header.Values(pb.HeaderDatabase)...)
	if err != nil {
		return nil, err
	}

	c := &call{Request: r}
	if c.unreadParams, err = parameters(r); err != nil {
		return nil, err
	}

	if err := serve.CheckCredential(r.Context()); err != nil {
		return nil, err
	}

	c.database, err = a.Databases.Find(r.Context(), name)
	return c, err
}

// parameters returns the form parameters of a POST body, followed by those of the URL.
func parameters(r *http.Request) (url.Values, error) {
	const maxForm, copies = 256 << 10, 16
	text := r.URL.RawQuery

	if r.Method == http.MethodPost {
		body, err := budget.ReadAll(r.Context(), r.Body, maxForm, copies)
		kind, _, _ := mime.ParseMediaType(r.Header.Get("Content-Type")) // an invalid Content-Type is rejected below
		switch {
		case errors.Is(err, budget.ErrTooLarge):
			return nil, serve.Invalidf("the form has more than 256 KiB")
		case err != nil:
			return nil, serve.Errorf(serve.Unavailable, "cannot read the form: %v", err)
		case len(body) > 0 && kind != "application/x-www-form-urlencoded":
			return nil, serve.Invalidf("the body must be a form, with the Content-Type application/x-www-form-urlencoded")
		}
		text = string(body) + "&" + text
	}

	all, err := url.ParseQuery(text)
	if err != nil {
		return nil, serve.Invalidf("the parameters: %.200v", err)
	}
	return all, nil
}

// all returns all values of a parameter and marks the parameter as read.
func (c *call) all(name string) []string {
	values := c.unreadParams[name]
	delete(c.unreadParams, name)
	return values
}

// text returns the first value of a parameter, or "".
func (c *call) text(name string) string { return append(c.all(name), "")[0] }

// time parses a parameter as Unix seconds or RFC 3339. It returns defaultValue if the parameter is absent.
func (c *call) time(name string, defaultValue time.Time) time.Time {
	text := c.text(name)
	if text == "" {
		return defaultValue
	}

	seconds, err := strconv.ParseFloat(text, 64)
	if err == nil && math.Abs(seconds) < serve.MaxTimestampMillis/1000 {
		return time.UnixMilli(int64(math.Round(seconds * 1000)))
	}

	t, err := time.Parse(time.RFC3339Nano, text)
	if err != nil {
		c.Failf("%s %.64q: use seconds since 1970, or a time such as 2027-01-31T12:00:00Z", name, text)
	}
	return t
}

// bound parses the start or end of a time range and returns it in Unix milliseconds. It also accepts the extreme times
// that Prometheus clients send to mean "unbounded".
func (c *call) bound(name string, defaultValue int64) int64 {
	const extremeYearPrefix = "292"
	given := append(c.unreadParams[name], "")[0]
	seconds, _ := strconv.ParseFloat(given, 64) // non-numeric values are checked below
	switch hasLongYear := len(given) > 24; {
	case hasLongYear && strings.HasPrefix(given, "-"+extremeYearPrefix), seconds <= -serve.MaxTimestampMillis/1000:
		c.all(name)
		return -1
	case hasLongYear && strings.HasPrefix(given, extremeYearPrefix), seconds >= serve.MaxTimestampMillis/1000:
		c.all(name)
		return serve.MaxTimestampMillis
	}
	return c.time(name, time.UnixMilli(defaultValue)).UnixMilli()
}

// duration parses a parameter as seconds, or as a duration such as 5m. It returns 0 if the parameter is absent.
func (c *call) duration(name string) time.Duration {
	const maxSeconds = 200 * 365 * 24 * 3600 // seconds
	text := c.text(name)
	if seconds, err := strconv.ParseFloat(text, 64); err == nil && seconds >= 0 && seconds < maxSeconds {
		return time.Duration(math.Round(seconds*1000)) * time.Millisecond
	}

	d, err := model.ParseDuration(text)
	if err != nil && text != "" {
		c.Failf("%s %.64q: use seconds, or a duration such as 5m", name, text)
	}
	return time.Duration(d)
}

// limit parses a parameter as a result limit. It returns math.MaxInt if the parameter is absent, 0 or -1.
func (c *call) limit(name string) int {
	text := c.text(name)
	n, err := strconv.Atoi(text)
	if text != "" && (err != nil || n < -1) {
		c.Failf("%s %.64q: use a number from 0", name, text)
	}
	if n <= 0 {
		return math.MaxInt
	}
	return n
}

// truncate cuts list to limit entries, and adds a warning if any were dropped. It never returns nil, which would be null in JSON.
func truncate[S ~[]E, E any](c *call, list S, limit int) S {
	if len(list) > limit {
		c.warnings = append(c.warnings, "results truncated due to limit") // clients match this exact text
	}
	if list == nil {
		return S{}
	}
	return list[:min(len(list), limit)]
}

// write writes a success response in Prometheus' JSON envelope.
func (c *call) write(w http.ResponseWriter, data any) {
	// Proxies and clients of other backends add their own parameters, so unknown ones are not an error.
	if len(c.unreadParams) > 0 {
		c.infos = append(c.infos, fmt.Sprintf("these parameters have no effect: %.200q", fmt.Sprint(slices.Sorted(maps.Keys(c.unreadParams)))))
	}

	w.Header().Set("Content-Type", "application/json")
	out := bufio.NewWriterSize(w, 32<<10)

	// A write error means that the client has disconnected.
	_, _ = out.WriteString(`{"status":"success","data":`)
	if r, isResult := data.(query.Result); isResult {
		writeResult(out, r.Value)
	} else {
		writeJSON(out, data)
	}

	for _, notes := range []struct {
		name  string
		texts []string
	}{{"warnings", c.warnings}, {"infos", c.infos}} {
		if len(notes.texts) > 0 {
			_, _ = fmt.Fprintf(out, ",%q:", notes.name)
			writeJSON(out, notes.texts)
		}
	}

	_, _ = out.WriteString("}\n")
	_ = out.Flush()
}

// writeError writes an error response with the HTTP status and errorType that Prometheus uses.
func writeError(w http.ResponseWriter, err error) {
	status := http.StatusServiceUnavailable
	errorType := "unavailable"

	_, isExecutionErr := errors.AsType[query.ExecutionError](err)
	switch kind := serve.KindOf(err); {
	case isExecutionErr:
		status = http.StatusUnprocessableEntity
		errorType = "execution"
	case kind == serve.Invalid:
		status = http.StatusBadRequest
		errorType = "bad_data"
	case errors.Is(err, query.ErrTimeout):
		errorType = "timeout"
	case kind == serve.Internal:
		status = http.StatusInternalServerError
		errorType = "internal"
	default:
		w.Header().Set("Retry-After", "1")
	}

	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(map[string]string{"status": "error", "errorType": errorType, "error": err.Error()}) // the client may have disconnected
}
