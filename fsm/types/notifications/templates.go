package notifications

import (
	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
)

// putTemplate stores a version and makes it the current one. Versions are never deleted, because a job can recur for ever.
func putTemplate(tx *fsm.Tx, q *state.PutTemplate) (*pb.Template, error) {
	t := q.Template
	templates.Put(tx, t.TemplateId, t)
	versions.Put(tx, userKey(t.TemplateId)+t.Version, t)
	return t, nil
}

func deleteTemplate(tx *fsm.Tx, q *state.TemplateRef) (*state.Empty, error) {
	t, err := templates.Borrow(tx, q.Id)
	if err != nil {
		return nil, err
	}
	if t == nil {
		return nil, noTemplate(q.Id)
	}

	templates.Delete(tx, q.Id)
	return &state.Empty{}, nil
}

func readTemplate(v *fsm.View, q *state.TemplateRef) (t *pb.Template, err error) {
	if q.Version == "" {
		t, err = templates.Borrow(v, q.Id)
	} else {
		t, err = versions.Borrow(v, userKey(q.Id)+q.Version)
	}

	if err == nil && t == nil {
		return nil, noTemplate(q.Id)
	}
	return t, err
}

func readVersion(v *fsm.View, q *state.TemplateRef) (*state.TemplateRef, error) {
	t, err := readTemplate(v, q)
	return &state.TemplateRef{Id: q.Id, Version: t.GetVersion()}, err
}

func noTemplate(id string) error {
	return fsm.Errorf(fsm.NotFound, "no template %+q: store it first", id)
}
