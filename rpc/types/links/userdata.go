package links

import (
	"context"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// userData declares the links that a user owns, in all domains.
func (s *service) userData() *serve.UserData {
	return &serve.UserData{Kinds: []serve.UserRecords{{Kind: "link", Export: s.exportLinks, Count: s.countLinks}}, Erase: s.eraseLinks}
}

func (s *service) countLinks(ctx context.Context, u serve.User) (int, error) {
	page, err := s.search(ctx, &pb.SearchRequest{UserId: u.ID, PageSize: 1})
	return int(page.GetTotal()), err
}

func (s *service) exportLinks(ctx context.Context, u serve.User, cursor string) ([]proto.Message, string, error) {
	page, err := s.search(ctx, &pb.SearchRequest{UserId: u.ID, PageToken: cursor})
	return serve.Records(page.GetLinks()), page.GetNextPageToken(), err
}

func (s *service) eraseLinks(ctx context.Context, u serve.User) error {
	for {
		erased, err := s.eraseUser(ctx, &pb.EraseUserRequest{UserId: u.ID})
		if err != nil {
			return err
		}
		if !erased.More {
			return nil
		}
	}
}
