package rpc

import (
	"cmp"
	"context"
	"io"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"google.golang.org/genproto/googleapis/api/annotations"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// route describes a REST call.
type route struct {
	method string   // full gRPC name
	query  []string // names of the parameters
	status bool     // whether http_status is allowed, which asks for status 429 for denied requests
}

// routeTable has the routes by method and path, in the form of the gateway's patterns.
type routeTable map[string]route

const queryStatus = "http_status"

// scopes are fields that complete the name in a path. They are accepted in the query even if the request has a body, so
// that all methods use the same URL.
var scopes = []string{"database", "domain", "env"}

// routes builds the table from the descriptors of the services.
func routes(services []protoreflect.FullName) routeTable {
	all := make(routeTable)
	for _, name := range services {
		methods, err := serve.Methods(name)
		if err != nil {
			panic(err) // impossible: register has found the service before
		}
		for i := range methods.Len() {
			all.add(methods.Get(i))
		}
	}
	return all
}

func (t routeTable) add(m protoreflect.MethodDescriptor) {
	rule, _ := proto.GetExtension(m.Options(), annotations.E_Http).(*annotations.HttpRule)
	t.bind(m, rule)
	for _, other := range rule.GetAdditionalBindings() {
		t.bind(m, other)
	}
}

func (t routeTable) bind(m protoreflect.MethodDescriptor, rule *annotations.HttpRule) {
	var method string
	switch rule.GetPattern().(type) {
	case *annotations.HttpRule_Get:
		method = http.MethodGet
	case *annotations.HttpRule_Delete:
		method = http.MethodDelete
	case *annotations.HttpRule_Post:
		method = http.MethodPost
	case *annotations.HttpRule_Put:
		method = http.MethodPut
	case *annotations.HttpRule_Patch:
		method = http.MethodPatch
	default:
		return // only available over gRPC
	}

	path := cmp.Or(rule.GetGet(), rule.GetDelete(), rule.GetPost(), rule.GetPut(), rule.GetPatch())

	// In the gateway's patterns, {key} is {key=*}. {key=**} also matches slashes.
	pattern := strings.ReplaceAll(strings.ReplaceAll(path, "}", "=*}"), "=**=*}", "=**}")
	r := route{status: m.Output() == (&limitspb.CheckResponse{}).ProtoReflect().Descriptor()}
	r.method = "/" + string(m.Parent().FullName()) + "/" + string(m.Name())

	for i := range m.Input().Fields().Len() {
		f := m.Input().Fields().Get(i)
		scope := slices.Contains(scopes, f.TextName()) && f.Kind() == protoreflect.StringKind && !f.IsList()
		if (rule.Body == "" || scope) && !strings.Contains(pattern, "{"+string(f.Name())+"=") {
			r.query = append(r.query, string(f.Name()), f.JSONName())
		}
	}

	t[method+" "+pattern] = r
}

// notFound answers requests without a route. For status 405, HTTP requires a list of the allowed methods.
func (t routeTable) notFound(ctx context.Context, mux *runtime.ServeMux, m runtime.Marshaler, w http.ResponseWriter, r *http.Request, code int) {
	if code == http.StatusMethodNotAllowed {
		w.Header().Set("Allow", strings.Join(t.methods(cmp.Or(r.URL.RawPath, r.URL.Path)), ", "))
	}
	runtime.DefaultRoutingErrorHandler(ctx, mux, m, w, r, code)
}

// field matches a field in a pattern, after regexp.QuoteMeta.
var field = regexp.MustCompile(`\\\{[^}]*\}`)

// matches reports whether a path has the form of a pattern.
func matches(pattern, path string) bool {
	expression := field.ReplaceAllStringFunc(regexp.QuoteMeta(pattern), func(f string) string {
		if strings.Contains(f, `\*\*`) {
			return ".+"
		}
		return "[^/]*"
	})

	is, _ := regexp.MatchString("^"+expression+"$", path) // the expression is valid
	return is
}

// methods returns the methods for which a path has a route.
func (t routeTable) methods(at string) []string {
	var found []string
	for name := range t {
		method, pattern, _ := strings.Cut(name, " ")
		if matches(pattern, at) {
			found = append(found, method)
			if method == http.MethodGet {
				found = append(found, http.MethodHead)
			}
		}
	}

	slices.Sort(found)
	return slices.Compact(found)
}

// slashMark replaces an escaped / in an id, because the gateway would treat it as a separator of the path. The byte
// does not occur in UTF-8.
const slashMark = "\xfe"

var slashEscapes = strings.NewReplacer("%2F", "%FE", "%2f", "%FE")

// forGateway adapts requests to the gateway: HEAD becomes GET, and each escaped / in the path becomes slashMark.
func forGateway(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !utf8.ValidString(r.URL.Path) {
			writeProblem(r.Context(), nil, nil, w, r, serve.StatusOf(serve.Invalidf("the path of the URL is not UTF-8")))
			return
		}

		marked := *r.WithContext(serve.WithWarnings(r.Context()))
		if r.Method == http.MethodHead {
			marked.Method = http.MethodGet // package http leaves out the body
		}

		at := *r.URL
		at.RawPath = slashEscapes.Replace(at.RawPath)
		marked.URL = &at
		next.ServeHTTP(w, &marked)
	})
}

// admit refuses callers without the role of an operation before their body is read.
func (t routeTable) admit(table *serve.Table) runtime.Middleware {
	return func(next runtime.HandlerFunc) runtime.HandlerFunc {
		return func(w http.ResponseWriter, r *http.Request, path map[string]string) {
			pattern, _ := runtime.HTTPPattern(r.Context())
			if err := table.Admit(r.Context(), t[r.Method+" "+pattern.String()].method); err != nil {
				writeProblem(r.Context(), nil, nil, w, r, err)
				return
			}
			next(w, r, path)
		}
	}
}

// exact refuses requests with parts that would be ignored: unknown query parameters, fields in the body that contradict
// the path, and headers that gRPC cannot carry. Otherwise, a misspelled policy_id would return the limits of
// all policies, for example.
func (t routeTable) exact(next runtime.HandlerFunc) runtime.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request, path map[string]string) {
		for name, value := range path {
			path[name] = strings.ReplaceAll(value, slashMark, "/")
		}

		if b, ok := r.Body.(*body); ok {
			b.path = path
			b.patch = r.Method == http.MethodPatch
		}

		if err := cmp.Or(serve.CheckKey(r.Header.Get(serve.HeaderIdempotency)), checkScope(r), checkNoBody(r), checkNoEmptyCondition(r)); err != nil {
			writeProblem(r.Context(), nil, nil, w, r, serve.StatusOf(err))
			return
		}

		if r.URL.RawQuery != "" {
			pattern, _ := runtime.HTTPPattern(r.Context())
			denied, err := t[r.Method+" "+pattern.String()].check(r.URL.RawQuery)
			if err != nil {
				writeProblem(r.Context(), nil, nil, w, r, serve.StatusOf(err))
				return
			}

			if b, ok := r.Body.(*body); ok {
				b.query = scopesOf(r.URL.Query())
			}
			r = r.WithContext(serve.WithDenialStatus(r.Context(), denied))
		}

		next(w, r, path)
	}
}

// headerScope names the database in requests for metrics.
const headerScope = "x-scope-orgid"

// checkScope refuses a name that the gateway would drop, so that the request would be for the default.
func checkScope(r *http.Request) error {
	if strings.ContainsFunc(strings.Join(r.Header.Values(headerScope), ""), func(r rune) bool { return r < ' ' || r > '~' }) {
		return serve.Invalidf("X-Scope-OrgID must be printable ASCII")
	}
	return nil
}

// checkNoBody refuses a DELETE with fields in its body. The gateway would ignore them, even if they are meant as a condition.
func checkNoBody(r *http.Request) error {
	if r.Method != http.MethodDelete || r.ContentLength == 0 {
		return nil
	}

	const enough = 64
	start, _ := io.ReadAll(io.LimitReader(r.Body, enough)) // a part that cannot be read has no fields
	if strings.Trim(string(start), "{} \t\r\n") != "" {
		return serve.Invalidf("DELETE takes no body: put its parameters into the query")
	}
	return nil
}

// checkNoEmptyCondition refuses a DELETE with an empty parameter. Without its condition, it would delete more than is meant.
func checkNoEmptyCondition(r *http.Request) error {
	if r.Method != http.MethodDelete {
		return nil
	}

	for name, values := range r.URL.Query() {
		if slices.Contains(values, "") && !slices.Contains(scopes, name) {
			return serve.Invalidf("the parameter %.64q is empty: give it a value, or leave it out", name)
		}
	}
	return nil
}

func scopesOf(query url.Values) map[string]string {
	found := make(map[string]string)
	for _, name := range scopes {
		if query.Has(name) {
			found[name] = query.Get(name)
		}
	}
	return found
}

// parameters lists the query parameters, without their aliases in camel case.
func (r route) parameters() string {
	names := slices.DeleteFunc(slices.Clone(r.query), func(name string) bool { return name != strings.ToLower(name) })
	if r.status {
		names = append(names, queryStatus)
	}
	return cmp.Or(strings.Join(slices.Compact(names), ", "), "none")
}

// check validates a query string. denied reports whether the caller wants status 429 for denied requests.
func (r route) check(text string) (denied bool, err error) {
	query, err := url.ParseQuery(text)
	if err != nil {
		return false, serve.Invalidf("the query of the URL: %v", err)
	}

	for name, values := range query {
		switch {
		case r.status && name == queryStatus:
			if denied, err = strconv.ParseBool(values[0]); err != nil {
				return false, serve.Invalidf("%s %q: use true or false", queryStatus, values[0])
			}
		case len(values) > 1 && slices.Contains(scopes, name):
			return false, serve.Invalidf("the query has the parameter %s more than once", name)
		case !slices.Contains(r.query, name):
			return false, serve.Invalidf("unknown query parameter %q: this call takes %s", name, r.parameters())
		}
	}

	return denied, nil
}
