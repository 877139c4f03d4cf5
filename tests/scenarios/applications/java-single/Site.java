import com.sun.net.httpserver.HttpServer;
import java.net.InetSocketAddress;
import java.nio.file.Files;
import java.nio.file.Path;

public class Site {
    public static void main(String[] arguments) throws Exception {
        var server = HttpServer.create(new InetSocketAddress(Integer.getInteger("server.port")), 0);
        server.createContext("/", exchange -> {
            var body = "home".getBytes();
            if (exchange.getRequestURI().getPath().equals("/deep")) {
                Files.writeString(Path.of("/var/log/site/access.log"), "deep");
                body = Files.readAllBytes(Path.of("about.html"));
            }
            exchange.sendResponseHeaders(200, body.length);
            exchange.getResponseBody().write(body);
            exchange.close();
        });
        server.start();
    }
}
