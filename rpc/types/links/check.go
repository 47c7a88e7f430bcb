package links

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/links/domains"
	"github.com/holdfastdb/holdfast/rpc/types/links/password"
	"github.com/holdfastdb/holdfast/rpc/types/links/target"
)

// The functions in this file validate requests and normalize their fields in place.

const (
	maxTags       = 20
	maxTagBytes   = 64
	maxRules      = 250
	maxRulesBytes = 32 << 10
	maxUTMBytes   = 200
)

// settings is the set of fields that CreateRequest and UpdateRequest have in common.
type settings interface {
	proto.Message
	GetExpiresAt() *timestamppb.Timestamp
	GetUserId() string
	GetTitle() string
	GetPassword() string
	GetRedirectStatus() uint32
	GetRules() []*pb.Rule
	GetUtm() *pb.UTM
}

// checkSettings validates the fields that create and update requests share. tags and maxClicks point into req.
func (s *service) checkSettings(req settings, tags *[]string, maxClicks *uint32, o origin) error {
	switch {
	case message.HasUnknownFields(req.ProtoReflect()): // an unknown field would halt the replicas
		return serve.Invalidf("the request has a field that this node does not know")
	case !slices.Contains([]uint32{0, 301, 302, 307, 308}, req.GetRedirectStatus()):
		return serve.Invalidf("redirect_status %d: use 301, 302, 307 or 308", req.GetRedirectStatus())
	case maxClicks != nil && *maxClicks == 0:
		return serve.Invalidf("max_clicks must be at least 1: for no limit, leave it out or clear it")
	}

	u := req.GetUtm()
	for _, value := range []string{u.GetSource(), u.GetMedium(), u.GetCampaign(), u.GetTerm(), u.GetContent()} {
		if err := serve.CheckLongText("a field of utm", value, maxUTMBytes); err != nil {
			return err
		}
	}

	if owner := req.GetUserId(); owner != "" {
		if err := check.UserID("user_id", owner); err != nil {
			return err
		}
	}

	return cmp.Or(
		checkTime("expires_at", req.GetExpiresAt()),
		serve.CheckText("title", req.GetTitle()),
		serve.CheckLongText("password", req.GetPassword(), password.MaxBytes),
		checkTags(tags),
		s.checkRules(req.GetRules(), o),
	)
}

// checkCreate validates a create request and returns the domain of the new link.
func (s *service) checkCreate(req *pb.CreateRequest, o origin) (*pb.Domain, error) {
	d, err := s.domains.Lookup(req.Domain)
	switch {
	case err != nil:
	case !d.Verified:
		err = serve.Invalidf("%s is not a verified domain of this service: add it, or claim and verify it", d.Name)
	case req.CodeLength != 0 && (req.CodeLength < domains.MinCode || req.CodeLength > domains.MaxCode):
		err = serve.Invalidf("code_length %d: use %d to %d", req.CodeLength, domains.MinCode, domains.MaxCode)
	case req.Alias != "" && req.Imported != nil:
		err = s.checkReachable(req.Alias)
	case req.Alias != "":
		err = s.checkAlias(req.Alias, d)
	}

	return d, cmp.Or(err, s.checkTarget("long_url", &req.LongUrl, o), s.checkSettings(req, &req.Tags, req.MaxClicks, o), s.checkImported(req))
}

// checkImported validates the fields that only an imported link has.
func (s *service) checkImported(req *pb.CreateRequest) error {
	imported := req.Imported
	if imported.GetPasswordHash() != "" {
		if req.Password != "" {
			return serve.Invalidf("use either password or password_hash")
		}
		if err := password.CheckHash(imported.PasswordHash); err != nil {
			return err
		}
	}

	if imported.GetCreatedAt().GetSeconds() < 0 {
		return serve.Invalidf("created_at is before 1970: leave it out")
	}

	// Links are listed newest first, so a link from the future would stay at the top. One day of tolerance allows for exports whose
	// timestamps have no time zone.
	if imported.GetCreatedAt().GetSeconds() > serve.Now(s.node).Add(24*time.Hour).Unix() {
		return serve.Invalidf("created_at is in the future: correct it, or leave it out")
	}
	return cmp.Or(checkTime("created_at", imported.GetCreatedAt()), serve.CheckText("takedown_reason", imported.GetTakedownReason()))
}

// clearable lists the field names that are allowed in UpdateRequest.Clear.
var clearable = []string{"expires_at", "max_clicks", "password", "rules", "tags", "title", "user_id", "utm"}

func (s *service) checkUpdate(req *pb.UpdateRequest, o origin) error {
	d, err := s.domains.Lookup(req.Domain)
	switch {
	case err != nil:
		return err
	case proto.Equal(req, &pb.UpdateRequest{ShortCode: req.ShortCode, Domain: req.Domain}):
		return serve.Invalidf("nothing to change: set a field such as long_url, or clear one")
	case req.ExpiresAt != nil && req.Permanent:
		return serve.Invalidf("permanent removes the expiry, and expires_at sets one: use one of them")
	}

	slices.Sort(req.Clear)
	req.Clear = slices.Compact(req.Clear)
	for _, name := range req.Clear {
		if !slices.Contains(clearable, name) {
			return serve.Invalidf("%.64q cannot be cleared or null: that is possible for %s", name, strings.Join(clearable, ", "))
		}
		if m := req.ProtoReflect(); m.Has(m.Descriptor().Fields().ByName(protoreflect.Name(name))) {
			return serve.Invalidf("%s is both set and cleared: use one of them", name)
		}
	}

	if req.LongUrl != nil {
		err = s.checkTarget("long_url", req.LongUrl, o)
	}
	if req.Alias != nil && *req.Alias != req.ShortCode {
		err = cmp.Or(err, s.checkAlias(*req.Alias, d))
	}
	return cmp.Or(err, s.checkSettings(req, &req.Tags, req.MaxClicks, o))
}

// checkTarget validates the URL in the named field and replaces it with its canonical form.
func (s *service) checkTarget(name string, text *string, o origin) error {
	if *text == "" {
		return serve.Invalidf("%s is missing", name)
	}

	canonical, err := target.Canonical(*text)
	if err != nil {
		return serve.Invalidf("%s: %v", name, err)
	}

	if err := s.site.CheckTarget(canonical, o.host); err != nil {
		return serve.Invalidf("%s %v", name, err)
	}

	*text = canonical
	return nil
}

func checkTime(name string, at *timestamppb.Timestamp) error {
	if at != nil && !at.IsValid() {
		return serve.Invalidf("%s: use a time between the years 1 and 9999", name)
	}
	return nil
}

// checkTags validates and trims tags. It also removes duplicates, which the index would count twice.
func checkTags(tags *[]string) error {
	if len(*tags) > maxTags {
		return serve.Invalidf("%d tags: the maximum is %d", len(*tags), maxTags)
	}

	var unique []string
	for _, tag := range *tags {
		if err := serve.CheckLongText("a tag", tag, maxTagBytes); err != nil {
			return err
		}
		if tag = strings.TrimSpace(tag); tag == "" {
			return serve.Invalidf("a tag is empty")
		}
		if !slices.Contains(unique, tag) {
			unique = append(unique, tag)
		}
	}

	*tags = unique
	return nil
}

var (
	devices     = []string{"", "ios", "android", "mobile", "desktop"}
	countryCode = regexp.MustCompile(`^([A-Z]{2})?$`)
	languageTag = regexp.MustCompile(`^([A-Za-z]{2,8}(-[A-Za-z0-9]{1,8}){0,4})?$`)
)

func (s *service) checkRules(rules []*pb.Rule, o origin) error {
	if len(rules) > maxRules {
		return serve.Invalidf("%d rules: the maximum is %d", len(rules), maxRules)
	}

	size := 0
	for i, r := range rules {
		name := fmt.Sprint("rule ", i+1)
		r.Device = strings.ToLower(r.Device)
		r.Country = strings.ToUpper(r.Country)

		switch {
		case r.Device == "" && r.Country == "" && r.Language == "":
			return serve.Invalidf("%s has no condition: set device, country or language", name)
		case !slices.Contains(devices, r.Device):
			return serve.Invalidf("%s: device %.64q: use ios, android, mobile or desktop", name, r.Device)
		case !countryCode.MatchString(r.Country) || r.Country == "UK":
			return serve.Invalidf("%s: country %.64q: use an ISO 3166-1 code of two letters, such as GB", name, r.Country)
		case !languageTag.MatchString(r.Language):
			return serve.Invalidf("%s: language %.64q: use a tag such as es or en-GB", name, r.Language)
		}

		if err := s.checkTarget(name+": long_url", &r.LongUrl, o); err != nil {
			return err
		}
		size += r.SizeVT()
		if size > maxRulesBytes {
			return serve.Invalidf("the rules have more than %d bytes together", maxRulesBytes)
		}
	}

	return nil
}
