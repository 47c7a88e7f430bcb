package rpc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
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
	"google.golang.org/protobuf/reflect/protoregistry"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// route describes a REST call.
type route struct {
	method            string   // full gRPC name
	query             []string // names of the allowed query parameters
	mayBeEmpty        []string // names of the parameters whose fields have the option nullable
	allowsStatusParam bool     // accepts http_status, which requests status 429 when a rate limit check is denied
	hasBody           bool     // the body holds the fields that are not in the path; otherwise the query does
	position          int      // in the order of declaration
	request           protoreflect.MessageType
	response          protoreflect.MessageDescriptor
	resource          protoreflect.MessageDescriptor // for a PUT, set by newGateway; see routeTable.resource
}

// routeTable maps "METHOD pattern" to a route, with the pattern in the gateway's syntax.
type routeTable map[string]route

const queryStatus = "http_status"

// scopeFields are the fields that qualify the resource name in a path. They are accepted in the query even if the request
// has a body, so that a resource has the same URL for every method.
var scopeFields = []string{"database", "domain", "env"}

// routes builds the route table from the google.api.http annotations of the services.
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

// bind adds the route for one HTTP binding of a method.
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
	r := route{response: m.Output(), allowsStatusParam: m.Output() == (&limitspb.CheckResponse{}).ProtoReflect().Descriptor()}
	r.method = "/" + string(m.Parent().FullName()) + "/" + string(m.Name())
	r.hasBody = rule.Body == "*"
	r.position = len(t)

	var err error
	r.request, err = protoregistry.GlobalTypes.FindMessageByName(m.Input().FullName())
	if err := cmp.Or(err, checkBinding(m, rule, pattern)); err != nil {
		panic(fmt.Sprintf("the route of %s: %v", m.FullName(), err)) // a mistake in a .proto file
	}

	// A field that is not in the path may be a query parameter if the route has no body, or if it is a scope field.
	for i := range m.Input().Fields().Len() {
		f := m.Input().Fields().Get(i)
		isScope := slices.Contains(scopeFields, f.TextName()) && f.Kind() == protoreflect.StringKind && !f.IsList()
		inPath := strings.Contains(pattern, "{"+string(f.Name())+"=")
		if !inPath && (!r.hasBody || isScope) {
			r.query = append(r.query, string(f.Name()), f.JSONName())
		}
		if proto.GetExtension(f.Options(), options.E_Nullable).(bool) {
			r.mayBeEmpty = append(r.mayBeEmpty, string(f.Name()), f.JSONName())
		}
	}

	t[method+" "+pattern] = r
}

// pathVariable matches the name of a variable in a pattern.
var pathVariable = regexp.MustCompile(`\{([^=]*)=`)

// checkBinding rejects the parts of google.api.http that transcoder does not implement.
func checkBinding(m protoreflect.MethodDescriptor, rule *annotations.HttpRule, pattern string) error {
	switch {
	case m.IsStreamingClient() || m.IsStreamingServer():
		return errors.New("a stream cannot have a route")
	case rule.Body != "" && rule.Body != "*", rule.ResponseBody != "":
		return errors.New(`use the body "*" or none, and no response_body`)
	}

	for _, variable := range pathVariable.FindAllStringSubmatch(pattern, -1) {
		if f := m.Input().Fields().ByName(protoreflect.Name(variable[1])); f == nil || f.Cardinality() == protoreflect.Repeated {
			return fmt.Errorf("%s is not a singular field of the request itself", variable[1])
		}
	}
	return nil
}

// inOrder returns the keys of the table in the order of declaration. If several routes match a request, the last one wins.
func (t routeTable) inOrder() []string {
	return slices.SortedFunc(maps.Keys(t), func(a, b string) int { return cmp.Compare(t[a].position, t[b].position) })
}

// resource returns the message that a client reads before a PUT with this pattern: the response of the GET with the same pattern,
// or else an item of the list one level up. It returns nil if there is neither.
func (t routeTable) resource(pattern string) protoreflect.MessageDescriptor {
	list, isListed := t["GET "+pattern[:strings.LastIndex(pattern, "/")]]
	if get, ok := t["GET "+pattern]; ok || !isListed {
		return get.response
	}
	return list.response.Fields().Get(0).Message()
}

// notFound responds to requests that match no route. With status 405, it adds the Allow header that HTTP requires.
func (t routeTable) notFound(ctx context.Context, mux *runtime.ServeMux, m runtime.Marshaler, w http.ResponseWriter, r *http.Request, code int) {
	if code == http.StatusMethodNotAllowed {
		w.Header().Set("Allow", strings.Join(t.methods(cmp.Or(r.URL.RawPath, r.URL.Path)), ", "))
	}
	runtime.DefaultRoutingErrorHandler(ctx, mux, m, w, r, code)
}

// patternField matches a {field} in a pattern that has been through regexp.QuoteMeta.
var patternField = regexp.MustCompile(`\\\{[^}]*\}`)

// matchesPattern reports whether a path matches a gateway pattern.
func matchesPattern(pattern, path string) bool {
	expression := patternField.ReplaceAllStringFunc(regexp.QuoteMeta(pattern), func(f string) string {
		if strings.Contains(f, `\*\*`) {
			return ".+"
		}
		return "[^/]*"
	})

	matched, _ := regexp.MatchString("^"+expression+"$", path) // the expression is always valid
	return matched
}

// methods returns the methods for which a path has a route.
func (t routeTable) methods(path string) []string {
	var found []string
	for name := range t {
		method, pattern, _ := strings.Cut(name, " ")
		if matchesPattern(pattern, path) {
			found = append(found, method)
			if method == http.MethodGet {
				found = append(found, http.MethodHead)
			}
		}
	}

	slices.Sort(found)
	return slices.Compact(found)
}

// slashMark stands in for an escaped slash in an ID while the request is routed, because the gateway would treat the slash
// as a path separator. This byte never occurs in valid UTF-8.
const slashMark = "\xfe"

var slashEscapes = strings.NewReplacer("%2F", "%FE", "%2f", "%FE")

// forGateway adapts requests to the gateway: HEAD becomes GET, and each escaped / in the path becomes slashMark.
func forGateway(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !utf8.ValidString(r.URL.Path) {
			writeProblem(w, r, serve.StatusOf(serve.Invalidf("the path of the URL is not UTF-8")))
			return
		}

		marked := *r.WithContext(serve.WithWarnings(r.Context()))
		if r.Method == http.MethodHead {
			marked.Method = http.MethodGet // net/http omits the response body
		}

		if r.URL.RawPath != "" {
			markedURL := *r.URL
			markedURL.RawPath = slashEscapes.Replace(markedURL.RawPath)
			marked.URL = &markedURL
		}

		next.ServeHTTP(w, &marked)
	})
}

// validate rejects requests with parts that would otherwise be silently ignored: unknown or empty query parameters, body
// fields that contradict the path, and headers that gRPC cannot carry. Otherwise a misspelled policy_id, for example, would return
// the limits of all policies. It also restores the slashes that forGateway replaced, and returns the request to pass on.
func (r route) validate(req *http.Request, path map[string]string) (*http.Request, error) {
	for name, value := range path {
		path[name] = strings.ReplaceAll(value, slashMark, "/")
	}

	// The decoder compares the body with the URL; see body.mergeURLFields.
	b, hasBody := req.Body.(*body)
	if hasBody {
		b.ctx = req.Context()
		b.path = path
		b.method = req.Method
		b.resource = r.resource
	}

	if err := cmp.Or(serve.CheckKeyHeader(req.Header), checkScope(req)); err != nil {
		return req, err
	}
	if req.URL.RawQuery == "" {
		return req, nil
	}

	wantsStatus, err := r.check(req.URL.RawQuery)
	if err != nil {
		return req, err
	}

	if hasBody {
		b.query = scopesOf(req.URL.Query())
	}
	return req.WithContext(serve.WithDenialStatus(req.Context(), wantsStatus)), nil
}

// headerScope is the header that selects the database in requests to the metrics data type.
const headerScope = "x-scope-orgid"

// checkScope rejects a headerScope value that metadataOf would drop, which would send the request to the default database.
func checkScope(r *http.Request) error {
	if !isPrintableASCII(strings.Join(r.Header.Values(headerScope), "")) {
		return serve.Invalidf("X-Scope-OrgID must be printable ASCII")
	}
	return nil
}

// scopesOf returns the scope fields that are present in a query.
func scopesOf(query url.Values) map[string]string {
	found := make(map[string]string)
	for _, name := range scopeFields {
		if query.Has(name) {
			found[name] = query.Get(name)
		}
	}
	return found
}

// parameters lists the route's query parameters for an error message, without their camel-case aliases.
func (r route) parameters() string {
	names := slices.DeleteFunc(slices.Clone(r.query), func(name string) bool { return name != strings.ToLower(name) })
	if r.allowsStatusParam {
		names = append(names, queryStatus)
	}
	return cmp.Or(strings.Join(slices.Compact(names), ", "), "none")
}

// check validates a query string. wantsStatus reports whether the client asked for status 429 on a denied rate limit check.
func (r route) check(rawQuery string) (wantsStatus bool, err error) {
	query, err := url.ParseQuery(rawQuery)
	if err != nil {
		return false, serve.Invalidf("the query of the URL: %v", err)
	}

	for name, values := range query {
		switch {
		case r.allowsStatusParam && name == queryStatus:
			if wantsStatus, err = strconv.ParseBool(values[0]); err != nil {
				return false, serve.Invalidf("%s %q: use true or false", queryStatus, values[0])
			}
		case len(values) > 1 && slices.Contains(scopeFields, name):
			return false, serve.Invalidf("the query has the parameter %s more than once", name)
		case !slices.Contains(r.query, name):
			return false, serve.Invalidf("unknown query parameter %q: this call takes %s", name, r.parameters())
		}
	}

	return wantsStatus, serve.CheckNoEmptyParameter(query, r.mayBeEmpty...)
}
