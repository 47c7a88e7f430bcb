package form

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"html/template"

	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// seenPrefix is the name prefix of the hidden inputs that hold a digest of the value that the user saw.
const seenPrefix = "_seen."

func digest(text string) string { return fmt.Sprintf("%.8x", sha256.Sum256([]byte(text))) }

// Editor renders the inputs for editing current. It adds a hidden digest of each value, which Edit uses to detect conflicts.
func (fields Fields) Editor(p *page.Page, action string, current proto.Message) (template.HTML, error) {
	values := fields.Values(current)
	list := fields.inputs(p, action, values)
	for i, f := range fields {
		list[i].SeenName, list[i].Seen = seenPrefix+f.Name, p.Input(action, seenPrefix+f.Name, digest(values.Get(f.Name)))
	}
	return draw(list)
}

// Edit copies the inputs that the user has changed into request, and returns the names of the inputs that were emptied.
// It fails if another editor has changed one of the same fields in current since the form was shown.
func (fields Fields) Edit(r *page.Request, current, request proto.Message) (emptied []string, err error) {
	for _, f := range fields {
		text, currentText := normalize(r.Text(f.Name)), f.text(current)
		seenDigest := cmp.Or(r.Get(seenPrefix+f.Name), digest(currentText))
		if !r.Values.Has(f.Name) || digest(text) == seenDigest {
			continue
		}

		if err := f.set(request, text); err != nil {
			return nil, err
		}
		if digest(currentText) != seenDigest && f.text(request) != currentText {
			return nil, serve.Errorf(serve.Conflict, "%s has been changed to %.200q meanwhile: open the page again", f.Label, currentText)
		}
		if text == "" {
			emptied = append(emptied, f.Name)
		}
	}

	return emptied, nil
}
