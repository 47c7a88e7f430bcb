package links

// RoutingKey returns the key that determines the shard of the request.
func (q *CreateRequest) RoutingKey() string { return q.GetAlias() }

// RoutingKey returns the key that determines the shard of the request.
func (q *ResolveRequest) RoutingKey() string { return q.GetShortCode() }

// RoutingKey returns the key that determines the shard of the request.
func (q *UpdateRequest) RoutingKey() string { return q.GetShortCode() }

// RoutingKey returns the key that determines the shard of the request.
func (q *DeleteRequest) RoutingKey() string { return q.GetShortCode() }

// RoutingKey returns the key that determines the shard of the request.
func (q *TakeDownRequest) RoutingKey() string { return q.GetShortCode() }

// RoutingKey returns the key that determines the shard of the request.
func (a *Address) RoutingKey() string {
	if a.GetRef() != nil {
		return a.Ref.FirstCode
	}
	return a.GetCode()
}
