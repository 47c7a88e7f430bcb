import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import org.apache.lucene.analysis.core.KeywordAnalyzer;
import org.apache.lucene.search.suggest.FileDictionary;
import org.apache.lucene.search.suggest.Lookup.LookupResult;
import org.apache.lucene.search.suggest.analyzing.FuzzySuggester;

/**
 * Measures Lucene's FuzzySuggester with its defaults, on one thread. The arguments are a file of phrases with their weights, a file
 * of queries with their corrections, and seconds. It prints the lookups per second, and the part of the corrections that it finds.
 */
public class Fuzzy {
  public static void main(String[] args) throws Exception {
    FuzzySuggester suggester = new FuzzySuggester(new KeywordAnalyzer());
    suggester.build(new FileDictionary(Files.newInputStream(Path.of(args[0]))));
    List<String[]> queries = Files.readAllLines(Path.of(args[1])).stream().map(line -> line.split("\t")).toList();
    int corrections = 0;
    int found = 0;
    for (String[] query : queries) { // this also warms it up
      List<LookupResult> results = suggester.lookup(query[0], false, 10);
      if (query.length > 1) {
        corrections++;
        found += results.stream().anyMatch(r -> r.key.toString().equals(query[1])) ? 1 : 0;
      }
    }
    double seconds = Double.parseDouble(args[2]);
    long end = System.nanoTime() + (long) (seconds * 1e9);
    int lookups = 0;
    while (System.nanoTime() < end) {
      suggester.lookup(queries.get(lookups++ % queries.size())[0], false, 10);
    }
    System.out.println(lookups / seconds + " " + (double) found / corrections);
  }
}
