// Package links creates and manages short links. The cluster serves their redirects itself and counts the clicks.
//
//	link, err := c.Links().Create(ctx, "https://example.com/spring-sale", &links.CreateOptions{MaxClicks: 100})
//	if err != nil {
//		return err
//	}
//	fmt.Println(link.ShortURL)
//
// A link is identified by its short code and its domain. Without the option Domain, a call acts on the default domain. To use
// other domains, see [Service.CreateDomain].
//
// # Guarantees
//
// A short code belongs to at most one link of a domain, and a retry by the SDK never creates a second link. Once a change has
// returned, [Service.Get] and the redirects of all live nodes reflect it. A link with MaxClicks redirects exactly that many
// visitors. Other click counts and [Service.GetStats] may lag by about a second.
//
// Redirects, statistics and imports are described in https://github.com/holdfastdb/holdfast/blob/main/docs/types/links.md.
package links
