// Package users is the console's section that shows, exports and erases the data of one user in all data types.
package users

import (
	"embed"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/encoding/protojson"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/users"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

//go:embed *.html
var templates embed.FS

// maxDownloadBytes limits an export, because the console builds it in memory.
const maxDownloadBytes = 8 << 20

// Section returns the console's pages and actions for the data of users.
func Section() page.Section {
	return page.Section{
		Title: "Users", Templates: templates,
		Views: []page.View{
			{Path: "users", Title: "Data of a user", Template: "users", Load: show},
			{Path: "users-export", Title: "Export", Template: "users", Load: export},
		},
		Actions: []page.Action{{Path: "users-erase", Plan: planErase, Do: erase}},
	}
}

func api(r *page.Request) pb.UsersClient { return pb.NewUsersClient(r.Conn) }

// choice is the checkbox of a data type.
type choice struct {
	Area    access.Area
	Title   string
	Checked bool
}

// userPage is the data of the template "users".
type userPage struct {
	Choices []choice
	// Summary is nil until the form is submitted. Types has the types that it covers, separated by commas.
	Summary  *pb.UserSummary
	Types    string
	MayErase bool
}

func show(r *page.Request) (_ any, err error) {
	data := &userPage{MayErase: true}
	requested := r.Values["types"]

	// Without a choice, the page covers the types in which the viewer has a grant.
	var checked []string
	for _, t := range r.Types.WithUserData() {
		c := choice{Area: t.Area, Title: t.Title, Checked: slices.Contains(requested, string(t.Area))}
		if len(requested) == 0 {
			c.Checked = r.Principal.MaySome(access.Read, t.Area)
		}

		data.Choices = append(data.Choices, c)
		if c.Checked {
			checked = append(checked, string(t.Area))
			data.MayErase = data.MayErase && r.Principal.MaySome(access.Write, t.Area)
		}
	}

	if r.Text("id") == "" {
		return data, nil
	}

	// Call the service directly, because counting events may take longer than the timeout of page.Load.
	data.Types = strings.Join(checked, ",")
	data.Summary, err = api(r).GetUser(r.Context(), &pb.GetUserRequest{UserId: r.Text("id"), Types: checked})
	return data, err
}

// export returns the user's records as JSON Lines.
func export(r *page.Request) (any, error) {
	file := page.File{Name: "user.jsonl", Type: "application/jsonl"}
	req := &pb.ExportUserRequest{UserId: r.Text("id"), Types: r.Values["types"]}
	for {
		resp, err := api(r).ExportUser(r.Context(), req)
		if err != nil {
			return nil, err
		}

		for _, record := range resp.Records {
			line, err := protojson.MarshalOptions{UseProtoNames: true, EmitUnpopulated: true}.Marshal(record)
			if err != nil {
				return nil, err
			}
			file.Data = append(append(file.Data, line...), '\n')
		}

		if len(file.Data) > maxDownloadBytes {
			return nil, page.Invalidf("the export has more than %d MiB: use %s", maxDownloadBytes>>20, command(r, "user export"))
		}
		if req.PageToken = resp.NextPageToken; req.PageToken == "" {
			return file, nil
		}
	}
}

func command(r *page.Request, verb string) string {
	return form.Command(verb, []string{"--types=" + strings.Join(r.Values["types"], ",")}, r.Text("id"))
}

func planErase(r *page.Request) (page.Plan, error) {
	id := r.Text("id")
	return page.Plan{
		Title: "Erase the user " + id, Name: id, Command: command(r, "user erase"), Button: "Erase",
		Steps: []string{
			fmt.Sprintf("The user's records are erased in these types: %s.", strings.ReplaceAll(r.Get("types"), ",", ", ")),
			"The erasure covers the spaces, projects and indexes that your grants match. It cannot be undone.",
		},
	}, nil
}

func erase(r *page.Request) (page.Done, error) {
	erasure, err := api(r).EraseUser(r.Context(), &pb.EraseUserRequest{UserId: r.Text("id"), Types: r.Values["types"]})
	if err != nil {
		return page.Done{}, err
	}

	done := page.Done{Command: command(r, "user erase")}
	var erased []string
	for _, t := range erasure.Types {
		erased = append(erased, t.Type)
		if t.Restricted {
			done.Warnings = append(done.Warnings, "In "+t.Type+", the user was erased only where your grants match.")
		}
	}

	done.Message = "Erased " + r.Text("id") + " in " + strings.Join(erased, ", ")
	return done, nil
}
