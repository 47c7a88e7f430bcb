package suggest

import (
	"cmp"
	"encoding/json"
	"encoding/xml"
	"net/http"
	"net/url"
	"slices"
	"strconv"

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
)

const typeOpenSearch = "application/x-suggestions+json"

// parameters returns a request's query parameters, and rejects any that are not in names. Only alt may be repeated.
func parameters(r *http.Request, names ...string) (url.Values, error) {
	all, err := url.ParseQuery(r.URL.RawQuery)
	if err != nil {
		return nil, serve.Invalidf("the query of the URL: %.200v", err)
	}

	for name, values := range all {
		if !slices.Contains(names, name) || (len(values) > 1 && name != "alt") {
			return nil, serve.Invalidf("the parameter %.64q is unknown or repeated: use %s", name, serve.JoinWords(names, "or"))
		}
	}
	return all, nil
}

func (s *service) completeRequest(r *http.Request) (*pb.SuggestQuery, *pb.Suggestions, error) {
	all, err := parameters(r, "q", "limit", "user", "input", "alt", "explain")
	c := check.Fields{Err: err}

	limit, limitErr := strconv.ParseUint(cmp.Or(all.Get("limit"), "0"), 10, 32)
	explain, explainErr := strconv.ParseBool(cmp.Or(all.Get("explain"), "false"))
	if limitErr != nil || explainErr != nil {
		c.Failf("limit must be a number, and explain true or false")
	}

	if c.Err != nil {
		_, denial := s.findReadable(r.Context(), r.PathValue("index"), true)
		return nil, nil, cmp.Or(denial, c.Err)
	}

	req := &pb.SuggestQuery{Index: r.PathValue("index"), Q: all.Get("q"), Limit: uint32(limit), User: all.Get("user"), Input: all.Get("input"), Alt: all["alt"], Explain: explain}
	resp, err := s.complete(r.Context(), req)
	return req, resp, err
}

func writeJSON(w http.ResponseWriter, contentType string, value any) {
	w.Header().Set("Content-Type", contentType)
	_ = json.NewEncoder(w).Encode(value) // fails only if the client has disconnected
}

// serveComplete serves suggestions over HTTP. It avoids protobuf's JSON encoder, which would take longer than the search.
func (s *service) serveComplete(w http.ResponseWriter, r *http.Request) error {
	_, resp, err := s.completeRequest(r)
	if err != nil {
		return err
	}

	type suggestion struct {
		Text     string `json:"text"`
		Kind     string `json:"kind"`
		Edits    uint32 `json:"edits"`
		Category string `json:"category"`
		Why      string `json:"why,omitempty"`
	}

	list := make([]suggestion, len(resp.Suggestions))
	for i, one := range resp.Suggestions {
		list[i] = suggestion{one.Text, one.Kind, one.Edits, one.Category, one.Why}
	}

	writeJSON(w, "application/json", struct {
		Suggestions []suggestion `json:"suggestions"`
		Profile     string       `json:"profile"`
		Partial     bool         `json:"partial"`
		AgeMs       uint32       `json:"age_ms"`
	}{list, resp.Profile, resp.Partial, resp.AgeMs})
	return nil
}

func (s *service) serveOpenSearch(w http.ResponseWriter, r *http.Request) error {
	req, resp, err := s.completeRequest(r)
	if err != nil {
		return err
	}

	texts := make([]string, len(resp.Suggestions))
	for i, one := range resp.Suggestions {
		texts[i] = one.Text
	}

	writeJSON(w, typeOpenSearch, []any{req.Q, texts})
	return nil
}

// description is an OpenSearch 1.1 description document.
type description struct {
	XMLName                                         xml.Name `xml:"http://a9.com/-/spec/opensearch/1.1/ OpenSearchDescription"`
	ShortName, Description, Language, InputEncoding string
	URLs                                            []template `xml:"Url"`
}

type template struct {
	Type     string `xml:"type,attr"`
	Template string `xml:"template,attr"`
}

func (s *service) serveDescription(w http.ResponseWriter, r *http.Request) error {
	const maxShortName = 16 // characters
	x, err := s.findReadable(r.Context(), r.PathValue("index"), true)
	if err := cmp.Or(err, serve.CheckQuery(r)); err != nil {
		return err
	}

	name := []rune(x.Name())
	d := description{ShortName: string(name[:min(len(name), maxShortName)]), Description: "Suggestions of " + x.Name(), Language: x.Index.GetLanguage(), InputEncoding: "UTF-8"}
	if x.Index.GetSearchUrl() != "" {
		d.URLs = append(d.URLs, template{"text/html", x.Index.GetSearchUrl()})
	}

	d.URLs = append(d.URLs, template{typeOpenSearch, s.env.Web.PublicURL + "/api/v1/suggest/" + url.PathEscape(x.Name()) + "/opensearch?q={searchTerms}"})
	w.Header().Set("Content-Type", "application/opensearchdescription+xml")
	_, _ = w.Write([]byte(xml.Header)) // fails only if the client has disconnected
	_ = xml.NewEncoder(w).Encode(d)
	return nil
}
