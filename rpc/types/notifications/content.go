package notifications

import (
	"context"
	"fmt"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/channel"
)

const (
	// maxNamedFields limits the data entries, and the headers, of one language.
	maxNamedFields = 20
	// maxNamedFieldsPerTemplate limits both together in all languages and variants. Each is a Go template, which takes kilobytes of
	// memory however short it is.
	maxNamedFieldsPerTemplate = 500
)

// contentsOf returns the content of a template in all its languages and variants.
func contentsOf(t *pb.Template) []*pb.Content {
	contents := slices.Clone(t.GetContent())
	for _, v := range t.GetVariants() {
		contents = append(contents, v.Content...)
	}
	return contents
}

func checkContent(c *check.Fields, field string, all []*pb.Content) {
	c.AtMost(field, len(all), maxLanguages, "languages")
	for i, content := range all {
		path := fmt.Sprintf("%s[%d]", field, i)
		c.Add(serve.CheckLongText(path+".language", content.Language, maxLabelBytes))

		push := content.GetPush()
		email := content.GetEmail()
		for _, text := range []struct{ name, source string }{
			{"title", content.Title}, {"body", content.Body}, {"html", content.Html}, {"sms", content.Sms}, {"link", content.Link},
			{"push.title", push.GetTitle()}, {"push.body", push.GetBody()},
			{"push.image", push.GetImage()}, {"push.sound", push.GetSound()}, {"push.badge", push.GetBadge()},
			{"email.from", email.GetFrom()}, {"email.reply_to", email.GetReplyTo()},
		} {
			c.Add(serve.CheckLongText(path+"."+text.name, text.source, maxTemplateBytes))
		}

		checkNamedFields(c, path+".data", content.Data, channel.CheckDataName)
		checkNamedFields(c, path+".email.headers", email.GetHeaders(), channel.CheckHeaderName)
		if strings.Contains(email.GetFrom(), "{{") {
			c.Failf("%s.email.from must not have variables, because those who send could then choose any sender", path)
		}
		if !slices.ContainsFunc(pb.Channels(), func(name string) bool { return hasTextFor(content, name) }) {
			c.Failf("%s needs a title, a body or html", path)
		}
	}
}

// checkNamedFields validates the entries of data, or the headers of a mail.
func checkNamedFields(c *check.Fields, path string, fields []*pb.ContentField, checkName func(string) error) {
	c.AtMost(path, len(fields), maxNamedFields, "entries")
	for i, field := range fields {
		entry := fmt.Sprintf("%s[%d]", path, i)
		c.Add(check.Name(entry+".name", field.Name, maxLabelBytes))
		c.Add(serve.CheckLongText(entry+".value", field.Value, maxTemplateBytes))
		if c.Err != nil {
			return
		}

		if err := checkName(field.Name); err != nil {
			c.Failf("%s.name: %v", entry, err)
		}
		if slices.ContainsFunc(fields[:i], func(other *pb.ContentField) bool { return strings.EqualFold(other.Name, field.Name) }) {
			c.Failf("%s has the name of an earlier entry", entry)
		}
	}
}

// countNamedFields returns the number of data entries and headers in a template.
func countNamedFields(t *pb.Template) (count int) {
	for _, c := range contentsOf(t) {
		count += len(c.Data) + len(c.Email.GetHeaders())
	}
	return count
}

// hasTextFor reports whether content has any text that a channel uses.
func hasTextFor(c *pb.Content, channelName string) bool {
	var own string
	switch channelName {
	case pb.Email:
		own = c.Html
	case pb.SMS:
		own = c.Sms
	case pb.Push:
		own = c.Push.GetTitle() + c.Push.GetBody()
	}
	return c.Title != "" || c.Body != "" || own != ""
}

// checkContentLevel rejects a template with content for single channels until all members can store it.
func (s *service) checkContentLevel(t *pb.Template) error {
	isNew := func(c *pb.Content) bool {
		return c.Link != "" || len(c.Data) > 0 || c.Sms != "" || c.Push != nil || c.Email != nil
	}
	if slices.ContainsFunc(contentsOf(t), isNew) && !serve.AllHaveLevel(s.node, fsm.SuppressionLevel) {
		return fmt.Errorf("%w: link, data, sms, push and email in content", fsm.ErrTooNew)
	}
	return nil
}

// authorizeSenders checks that the client may use the senders in a template. Tenants share the relays, which sign mail for every domain
// that they know, so a tenant that could choose any address could impersonate the others. A tenant may use the address of a provider,
// and may keep an address that an admin of the whole area has put into the template.
func (s *service) authorizeSenders(ctx context.Context, t *pb.Template) error {
	wanted := sendersOf(t)
	if len(wanted) == 0 || tenant.From(ctx, serve.Admin, Area).All() {
		return nil
	}

	var allowed []string
	for _, p := range s.providers.OfKind(channel.SMTP) {
		allowed = appendAddress(allowed, p.Config.From)
	}

	switch current, err := s.templates.Current(ctx, t.TemplateId); {
	case err == nil:
		allowed = append(allowed, sendersOf(current.Source)...)
	case serve.KindOf(err) != serve.NotFound:
		return err
	}

	for _, address := range wanted {
		if !slices.Contains(allowed, address) {
			return serve.Errorf(serve.PermissionDenied,
				"email.from has the new address %s: ask an admin of the whole area %s to store the template once, or use reply_to", address, Area)
		}
	}
	return nil
}

// sendersOf returns the addresses in the fields email.from of a template.
func sendersOf(t *pb.Template) (addresses []string) {
	for _, c := range contentsOf(t) {
		addresses = appendAddress(addresses, c.Email.GetFrom())
	}
	return addresses
}

// appendAddress appends the address of a mailbox in lower case, unless the mailbox is empty or invalid.
func appendAddress(addresses []string, mailbox string) []string {
	parsed, err := channel.ParseMailbox(mailbox)
	if err != nil {
		return addresses
	}
	return append(addresses, strings.ToLower(parsed.Address))
}
