package links

import (
	"net/url"
	"slices"
	"strconv"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/page"
)

var (
	commonFields = form.Fields{
		{Name: "title", Label: "Title"},
		{Name: "user_id", Flag: "user", Label: "Owner"},
		{Name: "expires_at", Flag: "expires-in", Label: "Expires (UTC)", Help: "Never if empty.", Time: true},
		{Name: "max_clicks", Label: "Limit on clicks", Help: "None if empty."},
	}
	tagFields    = form.Fields{{Name: "tags", Flag: "tag", Label: "Tags", Help: "One on each line.", Long: true}}
	createFields = slices.Concat(form.Fields{
		{Name: "alias", Label: "Code", Help: "Random if empty."},
		{Name: "domain", Label: "Domain", Help: "The default domain if empty."},
	}, commonFields, tagFields)
	editFields = slices.Concat(form.Fields{{Name: "long_url", Label: "Target", Long: true}}, commonFields, form.Fields{
		{Name: "redirect_status", Label: "Status of the redirect", Help: "301, 302, 307 or 308."},
		{Name: "forward_query", Label: "Add the visitor's query to the target", Choices: form.BoolChoices()},
		{Name: "utm.source", Label: "UTM source"},
		{Name: "utm.medium", Label: "UTM medium"},
		{Name: "utm.campaign", Label: "UTM campaign"},
		{Name: "utm.term", Label: "UTM term"},
		{Name: "utm.content", Label: "UTM content"},
		{Name: "rules", Flag: "rule", Label: "Rules", Help: "One on each line, such as device=ios,country=CH,language=de,long_url=https://example.com/ios. The first match applies.", Long: true},
	}, tagFields)
	// clearable lists the fields that an update removes through UpdateRequest.Clear.
	clearable = []string{"title", "user_id", "expires_at", "max_clicks", "tags", "rules"}
)

// passwordFlag replaces the real password in the CLI command that the console displays.
const passwordFlag = "--password=PASSWORD" //nolint:gosec // a placeholder

// command returns the CLI command for the link that the request identifies.
func command(r *page.Request, verb string, flags ...string) string {
	if domain := r.Get("domain"); domain != "" {
		flags = append(flags, "--domain="+domain)
	}
	return form.Command("link "+verb, flags, r.Text("code"))
}

func create(r *page.Request) (page.Done, error) {
	req := &pb.CreateRequest{LongUrl: r.Get("url"), Password: r.Text("password")}
	if err := createFields.Read(r, req); err != nil {
		return page.Done{}, err
	}

	flags := createFields.Flags(req)
	if req.Password != "" {
		flags = append(flags, passwordFlag)
	}

	l, err := pb.NewLinksClient(r.Conn).Create(r.Context(), req)
	return page.Done{Message: "Created " + l.GetShortUrl(), Command: form.Command("link create", flags, l.GetLongUrl()), To: urlOf("link", l)}, err
}

func showSettings(r *page.Request) (any, error) { return new(linkView).load(r) }

// updateRequest returns an update request with the changes that the user made in the form.
func updateRequest(r *page.Request, l *pb.Link) (*pb.UpdateRequest, error) {
	req := &pb.UpdateRequest{ShortCode: l.ShortCode, Domain: l.Domain, Utm: proto.CloneOf(l.Utm)} // Utm is replaced as a whole
	emptied, err := editFields.Edit(r, l, req)
	for _, name := range emptied {
		if m := req.ProtoReflect(); slices.Contains(clearable, name) {
			m.Clear(m.Descriptor().Fields().ByTextName(name))
			req.Clear = append(req.Clear, name)
		}
	}

	if proto.Equal(req.Utm, l.Utm) {
		req.Utm = nil
	} else if proto.Size(req.Utm) == 0 {
		req.Utm = nil
		req.Clear = append(req.Clear, "utm")
	}

	if alias := r.Get("alias"); alias != "" && alias != r.Get("code") {
		req.Alias = &alias
	}
	if password := r.Text("password"); password != "" {
		req.Password = &password
	}
	if r.Get("no_password") != "" {
		req.Clear = append(req.Clear, "password")
	}

	return req, err
}

func update(r *page.Request) (page.Done, error) {
	l, err := pb.NewLinksClient(r.Conn).Resolve(r.Context(), resolveRequest(r))
	if err != nil {
		return page.Done{}, err
	}

	req, err := updateRequest(r, l)
	if err != nil {
		return page.Done{}, err
	}

	flags := append(editFields.Flags(req), form.Fields{{Name: "alias"}, {Name: "clear"}}.Flags(req)...)
	if req.Password != nil {
		flags = append(flags, passwordFlag)
	}
	if len(flags) == 0 {
		return page.Done{}, page.Invalidf("the form has no changes")
	}

	l, err = pb.NewLinksClient(r.Conn).Update(r.Context(), req)
	return page.Done{Message: "Saved " + l.GetShortCode(), Command: command(r, "update", flags...), To: urlOf("link", l)}, err
}

func setActive(r *page.Request) (page.Done, error) {
	active := r.Get("active") == "true"
	message := "Switched off "
	if active {
		message = "Switched on "
	}

	req := &pb.UpdateRequest{ShortCode: r.Text("code"), Domain: r.Get("domain"), Active: &active}
	_, err := pb.NewLinksClient(r.Conn).Update(r.Context(), req)
	return page.Done{
		Message: message + req.ShortCode, Command: command(r, "update", "--active="+strconv.FormatBool(active)),
		Undo: &page.Form{Path: "link-switch", Values: url.Values{"code": {req.ShortCode}, "domain": {req.Domain}, "active": {strconv.FormatBool(!active)}}},
	}, err
}

func planTakeDown(r *page.Request) (page.Plan, error) {
	if r.Get("lift") != "" {
		return page.Plan{
			Title: "Lift the takedown of " + r.Text("code"), Steps: []string{"The link works again, unless it is switched off or has expired."},
			Command: command(r, "takedown", "--lift"), Button: "Lift the takedown",
		}, nil
	}

	return page.Plan{
		Title: "Take down " + r.Text("code"), Steps: []string{"The link stops working, and its code stays taken.", "Only an administrator can lift the takedown."},
		Command: command(r, "takedown", "--reason="+r.Get("reason")), Button: "Take down",
	}, nil
}

func takeDown(r *page.Request) (page.Done, error) {
	req := &pb.TakeDownRequest{ShortCode: r.Text("code"), Domain: r.Get("domain"), Reason: r.Get("reason"), Lift: r.Get("lift") != ""}
	message := "Took down "
	if req.Lift {
		message = "Lifted the takedown of "
	}

	_, err := pb.NewLinksClient(r.Conn).TakeDown(r.Context(), req)
	return page.Done{Message: message + req.ShortCode}, err
}

func planRemove(r *page.Request) (page.Plan, error) {
	return page.Plan{
		Title: "Delete the link " + r.Text("code"), Steps: []string{"The link stops working, and its code can be used again.", "Its statistics are deleted."},
		Command: command(r, "delete"), Button: "Delete", Name: r.Text("code"),
	}, nil
}

func remove(r *page.Request) (page.Done, error) {
	_, err := pb.NewLinksClient(r.Conn).Delete(r.Context(), &pb.DeleteRequest{ShortCode: r.Text("code"), Domain: r.Get("domain")})
	return page.Done{Message: "Deleted " + r.Text("code"), To: "links"}, err
}
