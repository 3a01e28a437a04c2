// Reads one pair of schemas per line, and prints it again with the texts and the verdict of Java's Avro library.
// avro_cases.py runs this.

import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ObjectNode;
import org.apache.avro.AvroRuntimeException;
import org.apache.avro.Schema;
import org.apache.avro.SchemaCompatibility;
import org.apache.avro.SchemaCompatibility.SchemaCompatibilityType;

Schema parse(String text) {
    return new Schema.Parser().setValidateDefaults(false).parse(text);
}

void main() throws IOException {
    var mapper = new ObjectMapper();
    var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    var output = new PrintStream(System.out, false, StandardCharsets.UTF_8);

    for (String line; (line = input.readLine()) != null; ) {
        var pair = (ObjectNode) mapper.readTree(line);
        var reader = parse(pair.get("reader").asText());
        var writer = parse(pair.get("writer").asText());
        pair.putArray("texts").add(reader.toString()).add(writer.toString());

        try {
            var verdict = SchemaCompatibility.checkReaderWriterCompatibility(reader, writer).getType();
            pair.put("compatible", verdict == SchemaCompatibilityType.COMPATIBLE);
            output.println(pair);
        } catch (AvroRuntimeException error) {
            // There is no verdict if the aliases of a field match several fields.
            if (!error.getMessage().contains("matches multiple fields")) {
                throw error;
            }
        }
    }
    output.flush();
}
