import java.net.InetAddress;
import java.nio.charset.Charset;
import java.security.KeyStore;
import java.time.Instant;
import java.time.ZoneId;
import java.util.zip.Deflater;
import javax.net.ssl.TrustManagerFactory;
import javax.net.ssl.X509TrustManager;

/** Uses the parts of the class library that need native libraries or data files. */
public class Test {
    public static void main(String[] arguments) throws Exception {
        var factory = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        factory.init((KeyStore) null);
        var trusted = ((X509TrustManager) factory.getTrustManagers()[0]).getAcceptedIssuers();
        check(trusted.length > 100, "certificates");

        check(Instant.EPOCH.atZone(ZoneId.of("Asia/Tokyo")).getHour() == 9, "time zones");
        check(InetAddress.getByName("localhost").isLoopbackAddress(), "names");
        check("\u20ac".getBytes(Charset.forName("windows-1252")).length == 1, "character sets");
        new Deflater().end();

        var child = new ProcessBuilder(System.getenv("JAVA_HOME") + "/bin/java", "-Xshare:on", "-version");
        check(child.inheritIO().start().waitFor() == 0, "child processes");
    }

    static void check(boolean works, String subject) {
        if (!works) {
            throw new AssertionError(subject + " do not work");
        }
    }
}
