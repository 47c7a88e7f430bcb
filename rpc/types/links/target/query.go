package target

import (
	"net/url"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
)

// WithQuery adds the parameters of a query string to a canonical URL, replacing parameters of the same name. Nothing is
// re-encoded, except for a # in the query, which would begin a fragment.
func WithQuery(canonical, query string) string {
	if query == "" {
		return canonical
	}

	beforeFragment, _, _ := strings.Cut(canonical, "#")
	base, existing, _ := strings.Cut(beforeFragment, "?")
	var kept strings.Builder

	if existing != "" {
		replaced := make(map[string]bool)
		for parameter := range strings.SplitSeq(query, "&") {
			if parameter != "" {
				replaced[nameOf(parameter)] = true
			}
		}

		for parameter := range strings.SplitSeq(existing, "&") {
			if !replaced[nameOf(parameter)] {
				kept.WriteString(parameter)
				kept.WriteByte('&')
			}
		}
	}

	return base + "?" + kept.String() + strings.ReplaceAll(query, "#", "%23") + canonical[len(beforeFragment):]
}

// nameOf returns the decoded name of a name=value query parameter.
func nameOf(parameter string) string {
	name, _, _ := strings.Cut(parameter, "=")
	if decoded, err := url.QueryUnescape(name); err == nil {
		return decoded
	}
	return name
}

// UTMQuery returns UTM parameters as a query. u may be nil.
func UTMQuery(u *pb.UTM) string {
	var list []string
	for _, p := range [...][2]string{
		{"source", u.GetSource()}, {"medium", u.GetMedium()}, {"campaign", u.GetCampaign()}, {"term", u.GetTerm()}, {"content", u.GetContent()},
	} {
		if p[1] != "" {
			list = append(list, "utm_"+p[0]+"="+url.QueryEscape(p[1]))
		}
	}
	return strings.Join(list, "&")
}
