FROM eclipse-temurin:21-jdk AS build
COPY Server.java /src/
RUN cd /src && javac -d classes Server.java && jar --create --file app.jar --main-class Server -C classes .

FROM eclipse-temurin:21-jre
RUN groupadd --system spring && useradd --system --gid spring spring
USER spring:spring
COPY --from=build /src/app.jar app.jar
ENV JAVA_OPTS="-Xmx64m -Dgreeting=home"
EXPOSE 8080
ENTRYPOINT ["sh", "-c", "java $JAVA_OPTS -jar /app.jar"]
