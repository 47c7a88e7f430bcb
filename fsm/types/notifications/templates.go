package notifications

import (
	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
)

// putTemplate stores a template version and makes it current. Versions are never deleted, because a recurring job may use its
// version indefinitely.
func putTemplate(tx *fsm.Tx, req *state.PutTemplate) (*pb.Template, error) {
	t := req.Template
	templates.Put(tx, t.TemplateId, t)
	versions.Put(tx, userKey(t.TemplateId)+t.Version, t)
	return t, nil
}

func deleteTemplate(tx *fsm.Tx, req *state.TemplateRef) (*state.Empty, error) {
	t, err := templates.GetNoCopy(tx, req.Id)
	if err != nil {
		return nil, err
	}
	if t == nil {
		return nil, errTemplateNotFound(req.Id)
	}

	templates.Delete(tx, req.Id)
	return &state.Empty{}, nil
}

func readTemplate(v *fsm.View, req *state.TemplateRef) (t *pb.Template, err error) {
	if req.Version == "" {
		t, err = templates.GetNoCopy(v, req.Id)
	} else {
		t, err = versions.GetNoCopy(v, userKey(req.Id)+req.Version)
	}

	if err == nil && t == nil {
		return nil, errTemplateNotFound(req.Id)
	}
	return t, err
}

func readVersion(v *fsm.View, req *state.TemplateRef) (*state.TemplateRef, error) {
	t, err := readTemplate(v, req)
	return &state.TemplateRef{Id: req.Id, Version: t.GetVersion()}, err
}

func errTemplateNotFound(id string) error {
	return fsm.Errorf(fsm.NotFound, "no template %+q: store it first", id)
}
