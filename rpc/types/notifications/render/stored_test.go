package render

import (
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
)

func TestSendAcceptedByEarlierReleaseIsStillRendered(t *testing.T) {
	stored, err := NewScheduler().Compile(&pb.Template{Content: []*pb.Content{{
		Title: "{{with index . \"title\"}}{{.}}{{else}}two\nlines{{end}}",
		Html:  `<p>Hi {{index . "nickname"}}</p>`,
	}}})
	if err != nil {
		t.Fatal(err)
	}

	variables := []byte(`{"title": "T"}`)
	out, err := stored.Render(t.Context(), Input{Channel: pb.Email, Variables: [][]byte{variables}, Accepted: true})
	if err != nil || out.Title != "T" || out.HTML != "<p>Hi </p>" {
		t.Errorf("Render() = %+v, %v, want the title T and a greeting without a name", out, err)
	}
	if stored.Check(t.Context(), variables, []string{pb.Email}) == nil {
		t.Error("a new send without the variable nickname was accepted")
	}
}

func TestVariableInPathCannotChooseHost(t *testing.T) {
	stored, err := NewScheduler().Compile(&pb.Template{Content: []*pb.Content{{Title: "T", Link: "/{{.page}}"}}})
	if err != nil {
		t.Fatal(err)
	}

	if stored.Check(t.Context(), []byte(`{"page": "/evil.example"}`), []string{pb.InApp}) == nil {
		t.Error("the link //evil.example was accepted")
	}
}
